"""A scope of AnyIO cancels in every round. Through `gather` or `wait_for` that reaches tasks which no shield covers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

import anyio
import pytest

from flowfabric import App, Context

app = App("repeated")
starts: list[list[str]] = []


@pytest.fixture
def flowfabric_app() -> App:
    starts.clear()
    return app


async def outlast() -> str:
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(5)  # sleeps: by virtual time
    return "outlasted"


async def in_group(work: Awaitable[None]) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


THROUGH = {
    "gather": asyncio.gather,
    "task": asyncio.ensure_future,
    "wait_for": lambda work: asyncio.wait_for(work, 60),
    "group": in_group,
}


@app.task
async def cancels(ctx: Context, through: str, cause: str) -> None:
    starts.append(got := [])

    async def work() -> None:
        got.append(await ctx.step("work", outlast if cause == "limit" else slow))

    async def branch() -> None:
        await THROUGH[through](work())

    async def slow() -> str:
        return await asyncio.sleep(3, "done")  # sleeps: by virtual time

    async def beside() -> None:
        got.append(await ctx.step("first", asyncio.sleep, 1, "first"))
        if cause == "new code" and ctx.is_resumed:
            scope.cancel()
        got.append(await ctx.step("second", asyncio.sleep, 0.5, "second"))

    other = asyncio.ensure_future(beside())
    async with anyio.create_task_group() as group:
        scope = group.cancel_scope
        scope.deadline = anyio.current_time() + (2 if cause == "limit" else 60)
        group.start_soon(branch)
    await other
    await ctx.sleep("again", 10)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("cause", ["limit", "new code"])
@pytest.mark.parametrize("through", THROUGH)
async def test_a_stored_result_gets_its_turn(ff, through, cause) -> None:
    await (await ff.submit(cancels, through, cause)).result()
    assert len(starts) == 2 and starts[1] == starts[0]
