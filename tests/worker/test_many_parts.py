"""Hundreds of parts: each costs the same, and no clock has to move for their end."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, TaskFailed
from flowfabric.contract import limits
from flowfabric.contract.conditions import NODES_MAX
from flowfabric.contract.execution import ExecutionDescribe, ExecutionReplay
from flowfabric.testing import Lab, embedded
from flowfabric.worker import Worker, journal, undoing_called

app = App("many")
refunded: list[int] = []


@pytest.fixture
def flowfabric_app() -> App:
    refunded.clear()
    return app


@app.task
async def one(ctx: Context, number: int) -> int:
    return number


@app.task
async def many(ctx: Context, count: int) -> int:
    return sum(await ctx.map(one, range(count)))


async def test_a_large_map_ends_in_tests() -> None:
    """What one decision has no room for is done after it."""
    async with embedded() as ff, Worker(ff.backend, app, concurrency=100):
        run = await ff.client.submit(many, count=180)
        assert await run.result(timeout="50s") == sum(range(180))


def cost_of_a_part(count: int) -> float:
    """Count lines of Python: a clock would also count the garbage collector and other threads."""
    lines = 0

    def trace(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        parts = app.flow("f").map(one, range(count)).result
        assert len([parts[at] for at in range(count)]) == count
    finally:
        sys.settrace(former)
    return lines / count


def test_a_part_costs_the_same_in_a_large_flow() -> None:
    """Names and results are found without going through all others."""
    assert cost_of_a_part(2_000) < 1.5 * cost_of_a_part(200)


@app.task
async def pays(ctx: Context, number: int) -> int:
    await ctx.undo("pay", refunded.append, number)
    await ctx.sleep("work", "1s")
    return number


@app.task
async def calls(ctx: Context, way: str, count: int) -> None:
    if way == "in turn":
        for number in range(count):
            await ctx.call(pays, number)
    elif way == "together":
        await asyncio.gather(*(ctx.call(pays, number) for number in range(count)))
    else:
        await ctx.map(pays, range(count))
    await ctx.sleep("after", "1s")
    raise PermanentError("all is done")


@pytest.mark.parametrize("way", ["in turn", "together", "map", "large map"])
async def test_more_calls_than_waits(ff: Lab, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    """Calls do not count towards the limit of waits, and neither do the calls of their undoing."""
    monkeypatch.setattr(limits, "WAITPOINTS_MAX", 5)
    monkeypatch.setattr(limits, "SIGNALS_PER_WAITPOINT_MAX", 5)
    monkeypatch.setattr(undoing_called, "ONE_BY_ONE_MAX", 5 if way == "large map" else 100)
    run = await ff.submit(calls, way, 12)
    for times in (1, 2):
        with pytest.raises(TaskFailed, match="all is done"):
            await run.result()
        await ff.advance(minutes=1)
        assert sorted(refunded) == sorted([*range(12)] * times)
        undoing = (await ff.backend.execution.describe(ExecutionDescribe(execution_id=run.id))).undoing
        assert undoing.public_state == "completed"
        await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))


async def test_an_undoing_does_not_read_undone_calls_again(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    reads, read = [], undoing_called._undoer
    monkeypatch.setattr(undoing_called, "_undoer", lambda *args: reads.append(args) or read(*args))
    await ff.submit(calls, "together", 8)
    await ff.advance(minutes=1)
    assert len(refunded) == 8 and len(reads) <= 2 * 8


async def test_an_undoing_requests_calls_without_stored_results_again(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flowfabric.worker.calls.KEPT_BYTES_MAX", 0)
    run = await ff.submit(calls, "together", 3)
    await ff.advance(minutes=1)
    undoing = (await ff.client.run(run.id).describe()).undoing
    assert (sorted(refunded), undoing.public_state) == ([0, 1, 2], "completed")


async def test_an_undoing_goes_on_as_it_has_begun(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier release undid large maps one by one."""
    begin = undoing_called._undoer

    async def upgrades(*args: Any) -> Any:
        monkeypatch.setattr(undoing_called, "ONE_BY_ONE_MAX", 5)
        return await begin(*args)

    monkeypatch.setattr(undoing_called, "_undoer", upgrades)
    await ff.submit(calls, "map", 12)
    await ff.advance(minutes=1)
    assert sorted(refunded) == [*range(12)]


@app.task(retries=1, backoff="1s")
async def is_retried(ctx: Context) -> int:
    if not ctx.attempt:
        raise ConnectionError
    return await ctx.call(one, 1)


async def test_a_retry_does_not_read_all_calls(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that begins anew has ever more of them."""
    monkeypatch.delattr(journal, "read_members")
    assert await (await ff.submit(is_retried)).result() == 1


@app.task
async def waits(ctx: Context, count: int) -> None:
    await asyncio.gather(*(ctx.wait_for_signal(f"answer {number}") for number in range(count)))


async def test_too_many_waits_at_once(ff: Lab) -> None:
    """The run fails with the reason. Its worker does not drop it, so that the next one tries the same."""
    with pytest.raises(TaskFailed, match=f"cannot wait: a condition has at most {NODES_MAX} nodes"):
        await (await ff.submit(waits, NODES_MAX)).result()
    assert await (await ff.submit(waits, NODES_MAX - 1)).state == "suspended"


@app.task
async def pauses(ctx: Context, how: str) -> int:
    async def fail_once() -> None:
        if ctx.fencing_token == 1:
            raise ConnectionError

    async def branch(number: int) -> None:
        if how == "sleep":
            await ctx.sleep(f"nap {number}", "1m")
        else:
            await ctx.using(retries=1, backoff="1m").step(f"ask {number}", fail_once)

    return len(await asyncio.gather(*map(branch, range(NODES_MAX + 50))))


@pytest.mark.parametrize("how", ["sleep", "retry"])
async def test_sleeps_and_pauses_do_not_count_as_waits_at_once(ff: Lab, how: str) -> None:
    """An outage lets all steps of a batch pause together."""
    assert await (await ff.submit(pauses, how)).result() == NODES_MAX + 50
