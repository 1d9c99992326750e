"""A step that a cancel does not stop counts towards the limits of its task, and does not go on for ever."""

from __future__ import annotations

import asyncio
import threading

import pytest

from flowfabric import App, Client, Context
from flowfabric.contract.worker import WorkerList
from flowfabric.testing import Lab
from flowfabric.worker import Worker
from tests.worker.rig import Rig, until

app = App("leftovers")
happened: list[str] = []


@pytest.fixture(autouse=True)
def flowfabric_app() -> App:
    happened.clear()
    return app


async def work(seconds: float) -> None:
    happened.append("begins")
    try:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
    finally:
        happened.append("ends")


async def in_a_branch(ctx: Context, seconds: float) -> None:
    await next(asyncio.as_completed([ctx.step("work", work, seconds)]))


LIMITED = {
    limit: app.task(in_a_branch, name=limit, timeout="5s", **{limit: 1})
    for limit in ("max_running", "max_concurrency")
}


@pytest.mark.parametrize("end", ["cancel", "timeout"])
@pytest.mark.parametrize("limit", LIMITED)
async def test_the_next_run_waits_for_a_branch(ff: Lab, limit: str, end: str) -> None:
    first = await ff.client.submit(LIMITED[limit], 10)
    await ff.advance(seconds=1)
    await ff.client.submit(LIMITED[limit], 1)
    if end == "cancel":
        await first.cancel()
    await ff.advance(seconds=12)
    assert happened == ["begins", "ends"] * 2


async def test_a_branch_has_ten_minutes(ff: Lab) -> None:
    await ff.client.submit(LIMITED["max_concurrency"], 86_400)
    await ff.advance(seconds=1)
    await ff.client.submit(LIMITED["max_concurrency"], 1)
    await ff.advance(minutes=10)
    assert happened == ["begins"]
    await ff.advance(seconds=10)
    assert happened == ["begins", "ends"] * 2


async def test_the_next_run_waits_for_a_thread(rig: Rig) -> None:
    own, may_end = App("models"), threading.Event()

    def infer() -> None:
        happened.append("begins")
        may_end.wait(60)
        happened.append("ends")

    @own.task(max_concurrency=1)
    async def render(ctx: Context) -> None:
        await ctx.step("infer", infer)

    async def is_listed() -> bool:
        return bool((await rig.stores.worker.list(WorkerList())).workers[0].unfinished)

    async with Worker(rig.stores, own, lease_ttl="3s"):
        first = await rig.submit(render)
        await until(lambda: bool(happened))
        second = await rig.submit(render)
        await Client(rig.stores).run(first).cancel()
        await until(is_listed)
        may_end.set()
        await rig.result(second)
    assert happened == ["begins", "ends"] * 2
