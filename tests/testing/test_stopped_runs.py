"""A task hears at once that its run was ended from outside, as in a real worker."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context

app = App("stopped")
stopped_at: list[int] = []


@pytest.fixture
def flowfabric_app() -> App:
    stopped_at.clear()
    return app


@app.task
async def slow(ctx: Context) -> None:
    try:
        await ctx.step("slow", asyncio.sleep, 100)
    finally:
        stopped_at.append(round(asyncio.get_running_loop().time()))


@app.task
async def caller(ctx: Context) -> None:
    await ctx.call(slow.using(queue="other"))


@pytest.mark.parametrize("task", [slow, caller])
def test_a_cancel(ff, task) -> None:
    run = ff.submit(task)
    ff.advance(seconds=5)
    run.cancel()
    assert stopped_at == [5]


@pytest.mark.parametrize("task", [slow, caller])
def test_a_deadline(ff, task) -> None:
    ff.submit(task.using(deadline="5s"))
    ff.advance(seconds=200)
    assert stopped_at == [5]
