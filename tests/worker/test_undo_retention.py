"""An undoing that has failed is rerun after the `keep` of the called tasks. It undoes them, or says that it cannot."""

from __future__ import annotations

from contextlib import suppress

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, TaskFailed
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.rules import keeping

app = App("travel")
booked: set[str] = set()
refusing: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    booked.clear()
    refusing.add("hotel")
    return app


async def release(name: str) -> None:
    if name in refusing:
        raise PermanentError("it cannot be released")
    booked.remove(name)


@app.task(keep="1s")
async def book(ctx: Context, name: str) -> None:
    await ctx.step("book", booked.add, name)
    await ctx.undo("book", release, name)


@app.task(keep="1s")
async def agent(ctx: Context, name: str) -> None:
    await ctx.map(book, [name, "car"])


@app.task(keep="10d")
async def trip(ctx: Context, way: str) -> None:
    match way:
        case "call":
            await ctx.call(book, "hotel")
        case "map":
            await ctx.map(book, ["hotel", "car"])
        case "nested map":
            await ctx.map(agent, ["hotel"])
    raise PermanentError("it is called off")


@app.task(keep="1s")
async def season(ctx: Context, way: str, days: int) -> None:
    with suppress(StepFailed):
        await ctx.call(trip, way)
    await ctx.sleep("rest", days * 86_400 + 1)


async def find_undoing(ff):
    await ff.advance(minutes=10)
    assert booked == {"hotel"}
    (undoing,) = [each async for each in ff.client.list(task="trip") if UNDOES_TAG in each.tags]
    return ff.client.run(undoing.execution_id)


@pytest.mark.parametrize("caller_days", [None, 0, 20])
@pytest.mark.parametrize("way", ["call", "map", "nested map"])
async def test_called_tasks_last_as_long_as_a_failed_undoing(ff, way, caller_days) -> None:
    await (ff.submit(trip, way) if caller_days is None else ff.submit(season, way, caller_days))
    undoing = await find_undoing(ff)
    for left in (2, 1, 0):
        await ff.advance(days=9)
        if not left:
            refusing.clear()
        await undoing.rerun()
    await ff.advance(minutes=1)
    assert (await undoing.state(), booked) == ("completed", set())


async def test_an_undoing_fails_if_its_tasks_are_gone(ff, monkeypatch) -> None:
    """Earlier releases have removed some too early."""
    with monkeypatch.context() as earlier:
        earlier.setattr(keeping, "_to_undo_until_ms", lambda view, *_: view.now_ms + 3_600_000)
        await ff.submit(trip, "call")
        undoing = await find_undoing(ff)
        await ff.advance(days=1)
    await undoing.rerun()
    await ff.advance(minutes=1)
    with pytest.raises(TaskFailed, match="retention has removed a task of this call"):
        await undoing.result()
