"""Handlers whose parts work together through generators, queues and events."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

import pytest

from flowfabric import App, Context
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play

app = App("cooperating")
done: list[str] = []
kept: list[tuple] = []


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    return app


async def act(name: str) -> str:
    done.append(name)
    return name


@app.task
async def pipeline(ctx: Context) -> str:
    queue = asyncio.Queue()

    async def produce() -> None:
        await ctx.wait_for_signal("begin")
        await queue.put(await ctx.step("fetch", act, "fetch"))

    async with asyncio.TaskGroup() as group:
        group.create_task(produce())
        return await queue.get()


async def test_a_check_stops_a_task_that_waits_for_the_branch_with_the_new_step(ff) -> None:
    run = await ff.submit(pipeline)
    await ff.advance(seconds=1)
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.PAUSED))
    await run.signal("begin")
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    verdict = await asyncio.to_thread(play, history, pipeline)
    assert (verdict.outcome, verdict.message) == ("goes_on", "does 'fetch'")


@app.task
async def reader(ctx: Context) -> None:
    async def pages():
        try:
            yield await ctx.step("page", act, "page")
        finally:
            await ctx.step("close", act, "close")

    async for page in pages():
        await ctx.wait_for_signal("review", about=page)


async def test_a_generator_that_a_wait_leaves_behind_is_closed_in_silence(ff) -> None:
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    run = await ff.submit(reader)
    for _ in range(2):  # the generator is collected, and then the task that has closed it
        await ff.advance(seconds=1)
        gc.collect()
    await ff.advance(seconds=1)
    assert (done, errors) == (["page"], [])
    await run.approve(by="anna")
    await run.result()
    assert done == ["page", "close"]


@app.task
async def guarded(ctx: Context, path: str) -> None:
    async def heartbeat() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            Path(path).touch()

    async def pages():
        try:
            yield
        finally:
            Path(path).touch()

    kept.append((asyncio.create_task(heartbeat()), open_pages := pages()))
    await anext(open_pages)
    await ctx.wait_for_signal("review")


async def test_a_check_ends_branches_and_generators_while_they_cannot_reach_outside(
    ff, tmp_path, caplog
) -> None:
    run = await ff.submit(guarded, path=str(tmp_path / "lock"))
    await ff.advance(seconds=1)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    assert (await asyncio.to_thread(play, history, guarded)).outcome == "goes_on"
    branch, pages = kept.pop()
    assert (branch.done(), pages.ag_frame) == (True, None)
    del branch, pages
    gc.collect()
    assert (list(tmp_path.iterdir()), [each for each in caplog.records if each.name == "asyncio"]) == ([], [])
