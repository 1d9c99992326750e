"""Calls of the context that are no events take no time: however long the store needs for them, they decide nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab

app = App("instant")
chosen: list[Any] = []
Call = Callable[[Context], Awaitable[Any]]


@pytest.fixture
def flowfabric_app(monkeypatch: pytest.MonkeyPatch) -> App:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    chosen.clear()
    return app


async def reserve(ctx: Context) -> None:
    async with ctx.reserve(tokens=1):
        pass


CALLS: dict[str, Call] = {
    "flow.call": lambda ctx: ctx.undo("a", print),
    "suspension.create_waitpoint": lambda ctx: ctx.callback("never used"),
    "execution.progress": lambda ctx: ctx.progress(50),
    "stream.append": lambda ctx: ctx.stream("frame"),
    "budget.spend": lambda ctx: ctx.usage.report(tokens=1),
    "budget.reserve": reserve,
    "quota.back_off": lambda ctx: ctx.back_off("1s"),
}
"""By the operation that each waits for."""


async def step_and_call(ctx: Context, call: Call) -> str:
    await ctx.step("a", asyncio.sleep, 1)
    await call(ctx)
    return "a"


async def under_a_limit(ctx: Context, call: Call) -> Any:
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            return await step_and_call(ctx, call)
    return "late"


async def race(ctx: Context, call: Call, seconds: float) -> Any:
    branches = [step_and_call(ctx, call), ctx.step("b", asyncio.sleep, seconds, "b")]
    return [await each for each in asyncio.as_completed([*map(asyncio.create_task, branches)])]


async def beside_a_wait(ctx: Context, call: Call) -> Any:
    waiting = asyncio.create_task(ctx.wait_for_signal("never sent"))
    found = await asyncio.create_task(step_and_call(ctx, call))
    waiting.cancel()
    return found


SHAPES: dict[str, tuple[Callable[[Context, Call], Awaitable[Any]], Any]] = {
    "limit": (under_a_limit, "a"),
    "next turn": (lambda ctx, call: race(ctx, call, 2), ["a", "b"]),
    "same turn": (lambda ctx, call: race(ctx, call, 1), ["b", "a"]),
    "wait": (beside_a_wait, "a"),
}


@app.task(stream="durable")
async def chooses(ctx: Context, shape: str, operation: str) -> None:
    chosen.append(await SHAPES[shape][0](ctx, CALLS[operation]))
    await ctx.sleep("once more", "1m")


@pytest.mark.parametrize("operation", CALLS)
async def test_a_slow_call_decides_nothing(ff: Lab, operation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The store takes five seconds for it at the first start, and no time at the second."""
    concept, verb = operation.split(".")
    store = getattr(ff.backend, concept)
    answer = getattr(store, verb)

    async def slowly(command: Any) -> Any:
        await asyncio.sleep(0 if chosen else 5)  # sleeps: by virtual time
        return await answer(command)

    monkeypatch.setattr(store, verb, slowly)
    for shape, (_, expected) in SHAPES.items():
        chosen.clear()
        await (await ff.submit(chooses, shape=shape, operation=operation)).result()
        assert chosen == 2 * [expected], shape


@app.task
async def reports_until_done(ctx: Context) -> str:
    step = asyncio.create_task(ctx.step("a", asyncio.sleep, 0, "done"))
    while not step.done():
        await ctx.progress(50)
    await ctx.sleep("once more", "1m")
    return step.result()


async def test_calls_without_a_pause_starve_no_step(ff: Lab) -> None:
    """The step gets its turn between two of them, when it is new and when it is stored."""
    assert await (await ff.submit(reports_until_done)).result() == "done"


def slow_down_signals(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = ff.backend.signal.list

    async def slowly(command: Any) -> Any:
        await asyncio.sleep(2)  # sleeps: by virtual time
        return await answer(command)

    monkeypatch.setattr(ff.backend.signal, "list", slowly)


@app.task
async def listens(ctx: Context, timeout_s: float | None) -> str:
    waits = [ctx.inbox("user").get(timeout=timeout_s), ctx.wait_for_signal("stop")]
    done, others = await asyncio.wait(map(asyncio.create_task, waits), return_when=asyncio.FIRST_COMPLETED)
    others.pop().cancel()
    return done.pop().result().value


@pytest.mark.parametrize("timeout_s", [None, 600])
async def test_a_message_wakes_a_task_that_has_another_wait(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, timeout_s: float | None
) -> None:
    """The other wait is ready while the inbox is still being read."""
    slow_down_signals(ff, monkeypatch)
    run = await ff.submit(listens, timeout_s)
    await ff.advance(seconds=10)
    await run.signal("user", "hello")
    await ff.advance(seconds=10)
    assert (await run.state).value == "completed"
    assert await run.result() == "hello"


@app.task
async def gives_up_listening(ctx: Context, limit_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await ctx.inbox("user").get()
    await ctx.sleep("later", "1h")


@pytest.mark.parametrize("limit_s", [1, 3])
async def test_a_read_that_is_cut_off_does_not_count_as_running(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, limit_s: float
) -> None:
    """Else the task would keep its lease and slot in all later waits, and never hear of their ends."""
    slow_down_signals(ff, monkeypatch)
    run = await ff.submit(gives_up_listening, limit_s)
    await ff.advance(seconds=10)
    assert (await run.state).value == "suspended"


@app.task
async def falls_back_to_a_callback(ctx: Context) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await ctx.step("slow", asyncio.sleep, 10)
    await ctx.callback("other way")
    chosen.extend((await ctx._run.steps.journal.list()).steps)


async def test_a_choice_is_stored_before_the_callback_that_follows_from_it(ff: Lab) -> None:
    await (await ff.submit(falls_back_to_a_callback)).result()
    assert [step.name.partition(":")[0] for step in chosen] == ["time passed", "slow"]
