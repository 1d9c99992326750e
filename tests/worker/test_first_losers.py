"""The losers of `ctx.first` do no more at a later start than they did when the choice was made."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context

app = App("losers")


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def at_once() -> None:
    return


@app.task
async def skips_a_branch(ctx: Context) -> list[str]:
    async def ask(answer: str) -> str:
        return await ctx.step(ctx.unique_name("ask"), lambda: answer)

    async def choose() -> list[str]:
        await ctx.first("source", cached=at_once(), fresh=ask("never"))
        return [await ask("one"), await ask("two")]

    _, answers = await asyncio.gather(ctx.step("beside", asyncio.sleep, 1), choose())
    await ctx.sleep("nap", 1)
    return answers


async def test_a_branch_that_had_not_begun_takes_no_name_later(ff) -> None:
    assert await (await ff.submit(skips_a_branch)).result() == ["one", "two"]


PAUSES = {
    "delay": lambda ctx: ctx.delay("1m"),
    "wait_children": lambda ctx: ctx.wait_children(),
    "begin_anew": lambda ctx: ctx.begin_anew(pause="none"),
}


@app.task
async def loser_gets_further(ctx: Context, pause: str) -> str:
    async def poll() -> None:
        if not ctx.is_resumed:
            await asyncio.Event().wait()  # as a slow request does
        await PAUSES[pause](ctx)

    label, _ = await ctx.first("source", asked=ctx.step("ask", asyncio.sleep, 1), polled=poll())
    await ctx.sleep("nap", 1)
    return label


@pytest.mark.parametrize("pause", PAUSES)
async def test_a_loser_pauses_no_later_start(ff, pause) -> None:
    run = await ff.submit(loser_gets_further, pause=pause)
    await ff.advance(seconds=5)
    assert (await run.state, await run.result()) == ("completed", "asked")


SURVIVORS = {
    "wait": lambda ctx: ctx.wait_for_signal("paid"),
    "sleep": lambda ctx: ctx.sleep("settle", "1h"),
    "call": lambda ctx: ctx.call(skips_a_branch.using(delay="1h")),
}


@app.task(timeout="5m")
async def loser_leaves_a_task(ctx: Context, wait: str) -> str:
    tasks = []

    async def pay() -> None:
        tasks.append(asyncio.ensure_future(SURVIVORS[wait](ctx)))
        await asyncio.shield(tasks[0])

    label, _ = await ctx.first("source", paid=pay(), asked=ctx.step("ask", asyncio.sleep, 1))
    await asyncio.gather(tasks[0], ctx.sleep("beside", "30m"))
    return label


@pytest.mark.parametrize("wait", SURVIVORS)
async def test_a_task_that_the_cancel_does_not_reach_goes_on_at_later_starts(ff, wait) -> None:
    """It did so when the choice was made. A start in between finds it still without an answer."""
    run = await ff.submit(loser_leaves_a_task, wait=wait)
    await ff.advance(hours=2)
    if wait == "wait":
        await run.signal("paid")
    assert await run.result() == "asked"
