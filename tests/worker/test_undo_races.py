"""After an undoing and a rerun, a race has one winner in all starts, also if the loser has finished in its thread."""

from __future__ import annotations

import asyncio
import threading

import anyio
import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab

app = App("races")
winners: list[str] = []
has_lost = threading.Event()


@pytest.fixture
def flowfabric_app() -> App:
    winners.clear()
    has_lost.clear()
    return app


async def book() -> str:
    return "booked"


async def release() -> None: ...


def look() -> str:
    has_lost.wait(60)
    return "looked"


async def books(ctx: Context) -> str:
    booking = await ctx.step("book", book)
    await ctx.undo("book", release)
    return booking


async def loses(ctx: Context, loser: str) -> str:
    if loser == "sleep":
        await ctx.sleep("look", 5)
    elif loser == "step":
        await ctx.step("look", asyncio.sleep, 5 * (ctx.fencing_token == 1))
    else:
        await ctx.step("look", look)
    return "looked"


async def in_scope(ctx: Context, loser: str) -> str:
    results: list[str] = []

    async def enter(branch) -> None:
        results.append(await branch())
        group.cancel_scope.cancel()

    async with anyio.create_task_group() as group:
        group.start_soon(enter, lambda: books(ctx))
        group.start_soon(enter, lambda: loses(ctx, loser))
    return results[0]


async def by_wait(ctx: Context, loser: str) -> str:
    branches = [asyncio.ensure_future(each) for each in (books(ctx), loses(ctx, loser))]
    (winner,), (late,) = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
    late.cancel()
    return winner.result()


RACES = {each.__name__: each for each in (in_scope, by_wait)}


@app.task
async def races(ctx: Context, way: str, loser: str, has_deed_before: bool) -> None:
    if has_deed_before:
        await ctx.step("before", book)
        await ctx.undo("before", release)
    winners.append(await RACES[way](ctx, loser))
    has_lost.set()
    await ctx.step("after", book)
    await ctx.undo("after", release)
    await ctx.sleep("rest", "1h")


@pytest.mark.parametrize("has_deed_before", [False, True])
@pytest.mark.parametrize("way", RACES)
@pytest.mark.parametrize("loser", ["thread", "sleep", "step"])
async def test_a_loser_loses_again(ff: Lab, way: str, loser: str, has_deed_before: bool) -> None:
    run = ff.client.run((await ff.submit(races, way, loser, has_deed_before)).id)
    for _ in range(2):  # the second undoing replays a rerun
        await ff.advance(minutes=1)
        await run.cancel()
        await ff.advance(minutes=2)
        await run.rerun()
    await ff.advance(hours=2)
    assert (await run.describe()).public_state == "completed"
    assert winners == ["booked"] * 6
