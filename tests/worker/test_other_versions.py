"""During a rolling upgrade no work is lost: what a worker does not know waits for one that does."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from flowfabric import Client
from flowfabric.backends.clock import ManualClock
from flowfabric.client.http import HttpStores
from flowfabric.contract.execution import ResultFailed
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState
from flowfabric.server.run import running
from flowfabric.worker import App, Context, Worker
from flowfabric.worker.handing_back import PATIENCE_MS
from tests.conformance.conftest import STORES, opened
from tests.conformance.world import World
from tests.worker.rig import Rig, until

old, new = App("versions"), App("versions")
starts: list[tuple[Any, ...]] = []


@old.task(name="send")
async def send_v1(to: str) -> str:
    return f"v1 {to}"


@new.task(name="send")
async def send_v2(ctx: Context, to: str, copy: str = "") -> str:
    starts.append((ctx.attempt, ctx.attempt_type.value, ctx.is_resumed, ctx.retry_count))
    return f"v2 {to} {copy}"


@old.task(name="remind")
async def remind_v1(ctx: Context, to: str) -> None:
    """Does not know `copy`, and has no part in this."""


@new.task(name="remind")
async def remind_v2(ctx: Context, to: str, copy: str = "") -> str:
    if not ctx.is_resumed:
        await ctx.delay("5s")
    return f"reminded {to} {copy}"


async def handed_back(world: World, execution_id: ExecutionId) -> int:
    """Wait until a worker has delayed an execution, and return for how long."""

    async def is_delayed() -> bool:
        return (await world.describe(execution_id)).public_state is PublicState.DELAYED

    await until(is_delayed)
    until_ms = (await world.describe(execution_id)).not_before_ms
    assert until_ms is not None
    return until_ms - world.now_ms


@asynccontextmanager
async def stores_of(world: World, over_http: bool) -> AsyncGenerator[dict[str, Any]]:
    """Give what a worker needs to reach the store, itself or through a server."""
    if not over_http:
        yield {"stores": world.backend}
        return
    async with running(world.backend, engine=False) as url:
        stores = HttpStores(url)
        try:
            yield {"stores": stores}
        finally:
            await stores.close()


@pytest.mark.parametrize("store", [name for name in STORES if name != "sqlite-memory"] + ["http"])
async def test_work_waits_for_a_worker_that_knows_it(store: str, tmp_path: Path) -> None:
    """Workers hand back what they do not know, ever later; to the handler that gets it, it is a first start."""
    starts.clear()
    over_http = store == "http"
    async with opened("sqlite-memory" if over_http else store, tmp_path, ManualClock()) as world:
        rig = Rig(world.backend)
        async with stores_of(world, over_http) as reach:
            async with Worker(tasks=old, **reach):
                execution_id = await rig.submit(send_v2, to="ada", copy="bob")
                delays_ms = [await handed_back(world, execution_id)]
                for _ in range(2):
                    await world.advance(delays_ms[-1])
                    delays_ms.append(await handed_back(world, execution_id))
                progress = (await world.describe(execution_id)).progress
                assert progress is not None
                assert "waits for a worker that knows its input" in (progress.message or "")
                assert "`copy`" in (progress.message or "")
            async with Worker(tasks=new, **reach):
                await world.advance(delays_ms[-1])
                ended = await rig.result(execution_id)
        assert send_v2.decode_result(ended.result) == "v2 ada bob"
        assert delays_ms[0] >= 1_000 and delays_ms[1] >= 2_000 and delays_ms[2] >= 4_000
        assert starts == [(0, "initial", False, 0)]
        progress = (await world.describe(execution_id)).progress
        assert progress is not None and progress.message == ""


async def test_after_ten_minutes_it_fails(tmp_path: Path) -> None:
    """When no worker comes that knows the input, the execution fails, and says of what and what to do."""
    async with opened("sqlite-memory", tmp_path, ManualClock()) as world, Worker(world.backend, old):
        began_ms = world.now_ms
        execution_id = await Rig(world.backend).submit(send_v2, to="ada", copy="bob")
        times = 0
        while world.now_ms < began_ms + PATIENCE_MS:
            times += 1
            await world.advance(await handed_back(world, execution_id))
        ended = await Rig(world.backend).result(execution_id)
    assert isinstance(ended, ResultFailed)
    assert (ended.category, ended.attempt_index) == ("payload_decode_error", 0)
    assert "unknown field `copy`" in ended.message and "rerun this run" in ended.message
    assert 10 <= times <= 15
    assert PATIENCE_MS <= world.now_ms - began_ms < PATIENCE_MS + 30_000


async def test_a_handler_that_waits_itself_is_resumed(tmp_path: Path) -> None:
    """An attempt whose handler asked to continue later does so, also when other workers handed it back since."""
    async with opened("sqlite-memory", tmp_path, ManualClock()) as world:
        rig = Rig(world.backend)
        async with Worker(world.backend, new):
            execution_id = await rig.submit(remind_v2, to="ada", copy="bob")
            delay_ms = await handed_back(world, execution_id)
        async with Worker(world.backend, old):
            await world.advance(delay_ms)
            delay_ms = await handed_back(world, execution_id)
        async with Worker(world.backend, new):
            await world.advance(delay_ms)
            ended = await rig.result(execution_id)
    assert remind_v2.decode_result(ended.result) == "reminded ada bob"


undone: list[str] = []


async def refund() -> None:
    undone.append("refund")


@old.task(name="book")
async def book_v1(to: str) -> None:
    """Does not know `copy`."""


@new.task(name="book")
async def book_v2(ctx: Context, to: str, copy: str = "") -> None:
    await ctx.undo("seat", lambda: undone.append(f"tell {copy}"))
    await ctx.undo("pay", refund)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("comes", [True, False], ids=["the newer version comes", "it never comes"])
async def test_an_undoing_waits_for_a_worker_that_knows_the_input(comes: bool, tmp_path: Path) -> None:
    """Only the task knows its local function. Nothing is undone meanwhile, so the order holds."""
    undone.clear()
    async with opened("sqlite-memory", tmp_path, ManualClock()) as world:
        rig = Rig(world.backend)
        async with Worker(world.backend, new):
            run = await rig.submit(book_v2, to="ada", copy="bob")
            await rig.until_state(run, PublicState.SUSPENDED)
        async with Worker(world.backend, old):
            await Client(world.backend).run(run).cancel()
            waiting = await rig.undoer(run, PublicState.DELAYED)
        assert waiting.progress is not None and "`copy`" in (waiting.progress.message or "")
        assert undone == []
        await world.advance(2_000 if comes else PATIENCE_MS)
        async with Worker(world.backend, new if comes else old):
            ended = await rig.undoer(run, PublicState.COMPLETED if comes else PublicState.FAILED)
    assert undone == (["refund", "tell bob"] if comes else ["refund"])
    assert comes or (ended.failure is not None and "seat: the task has changed" in ended.failure.message)
