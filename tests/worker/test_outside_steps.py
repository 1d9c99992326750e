"""A wait cuts off work and time limits outside of steps. The run's log says so, with the line, and only then."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import anyio
import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab

app = App("outside")
bodies: list[Callable[[Context], Awaitable[Any]]] = []


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def runs_body(ctx: Context) -> None:
    await bodies[-1](ctx)


@app.task
async def asks(ctx: Context) -> None:
    await ctx.wait_for_signal("inner")


async def log_of(ff: Lab, body: Callable[[Context], Awaitable[Any]]) -> list[str]:
    bodies.append(body)
    run = await ff.submit(runs_body)
    assert await run.state == "suspended"
    return await run.log()


def last_line_of(function: Any) -> int:
    lines, first = inspect.getsourcelines(function)
    return first + len(lines) - 1


async def sleeps() -> None:
    await asyncio.sleep(5)  # sleeps: by virtual time


async def computes() -> None:
    is_cut_off = threading.Event()
    with ExitStack() as stack:
        stack.callback(is_cut_off.set)
        await asyncio.to_thread(is_cut_off.wait)


async def reads() -> None:
    await asyncio.StreamReader().read(1)


async def uses_a_library() -> None:
    await anyio.sleep_forever()


async def gathered(wait: Any, work: Any) -> None:
    await asyncio.gather(work(), wait)


async def grouped(wait: Any, work: Any) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        group.create_task(wait)


async def work_in_the_background(wait: Any, work: Any) -> None:
    branch = asyncio.create_task(work())
    try:
        await wait
    finally:
        branch.cancel()


async def wait_in_the_background(wait: Any, work: Any) -> None:
    branch = asyncio.create_task(wait)
    await work()
    await branch


WORK = {sleeps: "asyncio.sleep", computes: "asyncio.to_thread", reads: "asyncio.read"}


@pytest.mark.parametrize(
    ("shape", "work", "name"),
    [
        *((shape, *each) for shape in (gathered, grouped, work_in_the_background) for each in WORK.items()),
        (wait_in_the_background, sleeps, "asyncio.sleep"),
        (gathered, uses_a_library, "anyio.sleep_forever"),
    ],
)
async def test_a_busy_branch_is_named(ff: Lab, shape: Any, work: Any, name: str) -> None:
    """The branch might have sent the request that the wait is for."""
    (line,) = await log_of(ff, lambda ctx: shape(ctx.wait_for_signal("review"), work))
    place = f"{name} (test_outside_steps.py:{last_line_of(work)})"
    assert line.startswith(f"the branch at {place} stands still while the run waits for 'review'")


async def test_a_sleep_as_a_branch_beside_a_call(ff: Lab) -> None:
    """It would never win."""
    late = asyncio.sleep(5)  # sleeps: by virtual time
    (line,) = await log_of(ff, lambda ctx: ctx.first("f", a=ctx.call(asks), late=late))
    assert line.startswith("the branch at asyncio.sleep stands still while the run waits for 'asks'")


async def limited(ctx: Context) -> None:
    await asyncio.wait_for(ctx.wait_for_signal("review"), 60)


async def limited_branches(ctx: Context) -> None:
    await asyncio.wait([asyncio.create_task(ctx.wait_for_signal("review"))], timeout=60)


@pytest.mark.parametrize("body", [limited, limited_branches])
async def test_a_time_limit_around_an_endless_wait_is_named(ff: Lab, body: Any) -> None:
    """The run would wait for ever."""
    (line,) = await log_of(ff, body)
    assert line.startswith(f"the time limit in line {last_line_of(body)} does not count")


async def in_turn(ctx: Context) -> None:
    lock, is_done, queue = asyncio.Lock(), asyncio.Event(), asyncio.Queue()

    async def branch(name: str) -> None:
        async with lock:
            await ctx.wait_for_signal(name)

    async def follows(source: Any) -> None:
        await source()

    await asyncio.gather(branch("a"), branch("b"), follows(is_done.wait), follows(queue.get))


async def in_turn_by_anyio(ctx: Context) -> None:
    send, receive = anyio.create_memory_object_stream()
    full, unread = anyio.create_memory_object_stream()

    async def branch(lock: Any, name: str) -> None:
        async with lock:
            await ctx.wait_for_signal(name)

    async def follows(source: Any, *arguments: Any) -> None:
        await source(*arguments)

    async def in_a_group() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(follows, anyio.Event().wait)

    locks = anyio.Lock(), anyio.Semaphore(1), anyio.CapacityLimiter(1), anyio.Condition()
    with send, receive, full, unread:
        await asyncio.gather(
            *(branch(lock, f"{name}{at}") for at, lock in enumerate(locks) for name in "ab"),
            *map(follows, (anyio.Event().wait, receive.receive, receive.__anext__)),
            follows(full.send, 1),
            in_a_group(),
        )


async def in_a_librarys_loop(ctx: Context) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(anyio.sleep_forever)
        group.start_soon(ctx.wait_for_signal, "review")


async def with_its_own_limit(ctx: Context) -> None:
    await asyncio.wait_for(ctx.wait_for_signal("review", timeout="1m"), 60)


async def chooses(ctx: Context) -> None:
    await ctx.step("before", int)
    await ctx.first("f", a=ctx.wait_for_signal("review"), b=ctx.call(asks), late="1d")


@pytest.mark.parametrize("body", [in_turn, in_turn_by_anyio, in_a_librarys_loop, with_its_own_limit, chooses])
async def test_branches_that_only_wait_are_not_named(ff: Lab, body: Any) -> None:
    """Nor are a library's own tasks."""
    assert await log_of(ff, body) == []
