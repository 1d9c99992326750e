"""Flows and called tasks as programs write them."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Any

import pytest

from flowfabric import App, Client, Context, PermanentError, StepFailed, SyncContext, TaskFailed
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import ResultCompleted
from flowfabric.contract.states import PublicState
from flowfabric.testing import embedded
from flowfabric.worker import Worker
from tests.worker.rig import Rig, opened

app = App("flows")
ran: Counter[str] = Counter()
TTL_S = 3.0
"""Handlers that are cancelled hear of it within a third of this, and until then nothing ends."""


@dataclass
class Part:
    path: str
    lines: int


@app.task
async def census(ctx: Context, path: str, deep: bool = False) -> Part:
    ran[path] += 1
    return Part(path, len(path) + deep)


@app.task
def summarise(parts: list[Part], answer: str) -> str:
    return f"{sum(part.lines for part in parts)} {answer}"


@app.task
async def quick(ctx: Context, prompt: str) -> str:
    return f"quick {prompt}"


@app.task
async def slow(ctx: Context, prompt: str) -> str:
    await asyncio.Event().wait()
    return prompt


@app.task
async def broken(ctx: Context, path: str) -> str:
    ran["broken"] += 1
    raise ValueError(path)


@app.task
async def whole(ctx: Context, paths: list[str]) -> str:
    ran["whole"] += 1
    first = await ctx.call(census, path="first")
    parts = await ctx.map(census, paths, deep=True)
    best = await ctx.race([slow, quick], prompt="which?")
    try:
        await ctx.call(broken, path="x")
    except StepFailed as error:
        best += f" {error.message.rpartition(' ')[2]}"
    return await ctx.call(summarise, parts=[first, *parts], answer=best)


@app.task
def plain(ctx: SyncContext, paths: list[str]) -> int:
    assert ctx.race([slow, quick], prompt="x") == "quick x"
    assert ctx.submit(census.using(name="later"), path="later").startswith("{fp:")
    return sum(part.lines for part in ctx.map(census, paths)) + ctx.call(census, "abc").lines


@app.task
async def patient(ctx: Context) -> str:
    return await ctx.call(slow, prompt="never")


async def test_a_handler_calls_others() -> None:
    """Each is done once, however often the handler starts, which holds no slot meanwhile."""
    ran.clear()
    async with opened() as (rig, backend), Worker(backend, app, concurrency=2, lease_ttl=TTL_S):
        found = await rig.run(whole, paths=["a", "bc"])
        assert isinstance(found, ResultCompleted), found
        assert found.result is not None and found.result.data == b'"10 quick which? x"'
        assert (ran["first"], ran["a"], ran["bc"], ran["broken"]) == (1, 1, 1, 1)
        found = await rig.run(plain, paths=["a", "bc"])
        assert isinstance(found, ResultCompleted) and found.result is not None, found
        assert found.result.data == b"6"


async def test_a_cancel_reaches_what_was_called() -> None:
    """Who is cancelled while it waits takes what it waits for along."""
    async with opened() as (rig, backend), Worker(backend, app, concurrency=2, lease_ttl=TTL_S):
        execution_id = await rig.submit(patient)
        await rig.until_state(execution_id, PublicState.SUSPENDED)
        await Client(backend).run(execution_id).cancel()
        assert await _live(rig) == 0


async def _live(rig: Rig) -> int:
    return sum([info.completed_at_ms is None async for info in Client(rig.stores).list()])


async def test_a_flow_of_tasks() -> None:
    """Results become arguments, typed; the run's result is that of the part that was submitted."""
    flow = app.flow("digest")
    parts = flow.map(census, ["a", "bc"], deep=True)
    best = flow.race([slow, quick], prompt="which?")
    report = flow.add(summarise, parts=parts.result, answer=best.result)
    async with opened() as (_, backend), Worker(backend, app, concurrency=4, lease_ttl=TTL_S):
        run = await Client(backend).submit(report, idempotency_key="today")
        assert await run.result(timeout=20) == "5 quick which?"
        again = await Client(backend).submit(report, idempotency_key="today")
        assert (again.id, again.duplicate) == (run.id, True)


@pytest.mark.parametrize("retention_ms", [0, 3_600_000])
async def test_a_key_outlasts_short_retention(retention_ms, monkeypatch) -> None:
    """A workflow with a key stays for a day, and one without goes in its time."""
    monkeypatch.setenv("FF_RETENTION_MS", str(retention_ms))
    part = app.flow("night").add(quick, prompt="x")
    async with embedded() as ff, Worker(ff.backend, app):
        run, plain = await ff.client.submit(part, idempotency_key="nightly"), await ff.client.submit(part)
        await ff.advance(hours=23)
        again = await ff.client.submit(part, idempotency_key="nightly")
        assert (again.id, again.duplicate, await again.result(timeout=20)) == (run.id, True, "quick x")
        with pytest.raises(ExecutionNotFound):
            await plain.state()
        await ff.advance(hours=2)
        assert not (await ff.client.submit(part, idempotency_key="nightly")).duplicate


async def test_a_nightly_flow_may_keep_its_key() -> None:
    """A day after its submit a flow that has ended runs anew under the same key, beside what is kept of it."""
    async with embedded() as ff, Worker(ff.backend, app):
        runs = []
        for _ in range(3):
            run = await ff.client.submit(app.flow("night").add(quick, prompt="x"), idempotency_key="nightly")
            assert not run.duplicate and run.id not in {each.id for each in runs}
            assert await run.result(timeout=20) == "quick x"
            runs.append(run)
            await ff.advance(hours=23)
            again = await ff.client.submit(
                app.flow("night").add(quick, prompt="x"), idempotency_key="nightly"
            )
            assert (again.id, again.duplicate) == (run.id, True)
            await ff.advance(hours=1)
        assert await runs[0].state() == "completed"


@app.task
async def refuses(path: str) -> str:
    ran[f"refuses {path}"] += 1
    raise PermanentError(f"no {path}") from OSError("why")


@app.task
async def declines(prompt: str) -> str:
    raise PermanentError(prompt)


@app.task(retries=2, backoff="0s")
async def careless(ctx: Context, how: str) -> Any:
    if how == "call":
        return await ctx.call(refuses, path="a")
    if how == "race":
        return await ctx.race([refuses, broken], path="a")
    return await ctx.map(refuses, ["a", "b", "c", "d", "e"])


async def test_why_a_handler_failed_for_others() -> None:
    """Its failure is that of what it called, said once; what no repetition mends is not repeated for its sake."""
    ran.clear()
    async with opened() as (rig, backend), Worker(backend, app, concurrency=8):
        found = [await rig.run(careless, how=how) for how in ("call", "map")]
        assert [(each.message, each.failure_class, each.category) for each in found] == [
            ("no a: OSError: why", "permanent", "permanent_error"),
            (
                "refuses[0]: no a: OSError: why; refuses[1]: no b: OSError: why; refuses[2]: no c: OSError: why; "
                "and 2 more",
                "permanent",
                "member_failed",
            ),
        ]
        assert ran["refuses a"] == 2 and ran["refuses e"] == 1
        found = await rig.run(careless, how="race")
        assert found.message == "0:refuses: no a: OSError: why; 1:broken: ValueError: a"
        assert ran["broken"] == 3, "another try may help"


async def test_why_a_flow_failed() -> None:
    """Whoever waits for a flow is told of the members that it failed for, not of those that others made up for."""
    flow = app.flow("f")
    flow.race([declines, quick], prompt="x")
    flow.after(flow.add(refuses, path="a")).add(census, path="b")
    async with opened() as (_, backend), Worker(backend, app, concurrency=8):
        with pytest.raises(TaskFailed, match=r"^task_failed .*: refuses: no a: OSError: why$"):
            await (await Client(backend).submit(flow)).result(timeout=20)
