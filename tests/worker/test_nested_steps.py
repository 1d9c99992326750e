"""Steps inside of a step. Once the outer one is stored nothing requests them, which is no change of the code."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context, PermanentError, SyncContext, TaskFailed
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play

app = App("nested")
happened: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


async def both(ctx: Context) -> None:
    async def outer() -> None:
        await ctx.step("inner", happened.append, "inner")

    await ctx.step("outer", outer)


@app.task(retries=1, backoff="1h")
async def on_the_loop(ctx: Context) -> None:
    await both(ctx)
    if not ctx.attempt and len(happened) == 1:
        raise ConnectionError
    await ctx.step("next", happened.append, "next")


@app.task(retries=1, backoff="1h")
def in_a_thread(ctx: SyncContext) -> None:
    ctx.step("outer", lambda: ctx.step("inner", happened.append, "inner"))
    if not ctx.attempt and len(happened) == 1:
        raise ConnectionError
    ctx.step("next", happened.append, "next")


@pytest.mark.parametrize("task", [on_the_loop, in_a_thread])
async def test_check_finds_no_renaming(ff: Lab, task) -> None:
    run = await ff.submit(task)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    happened.append("deployed")
    assert (await asyncio.to_thread(play, history, task)).message == "does 'next'"


@app.task
async def book(ctx: Context) -> None:
    await ctx.undo("book", happened.append, "cancel")


@app.task
async def travel(ctx: Context) -> None:
    await both(ctx)
    await ctx.call(book)
    raise PermanentError("no visa")


async def test_the_undoing_finds_no_change(ff: Lab) -> None:
    run = await ff.submit(travel)
    with pytest.raises(TaskFailed):
        await run.result()
    assert happened == ["inner", "cancel"]
    assert (await ff.client.run(run.id).describe()).undoing.public_state is PublicState.COMPLETED
