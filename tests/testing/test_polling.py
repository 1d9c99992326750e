"""A task that keeps the event loop busy until a timer fires ends under `ff`, as it does on a worker."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from flowfabric import App, Context

app = App("polling")


@pytest.fixture(autouse=True)
def flowfabric_app(monkeypatch: pytest.MonkeyPatch) -> App:
    monkeypatch.setattr("flowfabric.virtual_time.POLLING_ROUNDS", 300)
    return app


async def work() -> None:
    await asyncio.sleep(0.01)  # sleeps: by virtual time


@app.task
async def polls(ctx: Context) -> None:
    step = asyncio.ensure_future(ctx.step("work", work))
    while not step.done():  # noqa: ASYNC110
        await asyncio.sleep(0)


@app.task
async def cleans_up(ctx: Context) -> None:
    async def branch() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await ctx.step("work", work)

    with anyio.move_on_after(1):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())


@pytest.mark.parametrize("task", [polls, cleans_up], ids=lambda task: task.name)
async def test_the_clock_goes_on(ff, task) -> None:
    run = await ff.submit(task)
    await run.result()
    assert [step.name for step in await run.steps()] == ["work"]


@app.task
async def counts(ctx: Context) -> None:
    for number in range(300):
        await ctx.step(str(number), asyncio.sleep, 0)


async def test_much_work_takes_no_time(ff) -> None:
    began = ff.now()
    await (await ff.submit(counts)).result()
    assert ff.now() == began
