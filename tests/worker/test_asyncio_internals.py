"""The facts that replay reads from asyncio without an interface. They hold on CPython 3.11 to 3.15.

On a later Python the first test fails: run the others there, and add the version.
"""

from __future__ import annotations

import asyncio
import math
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from flowfabric.deadlines import within
from flowfabric.worker.branches import is_retrieved
from flowfabric.worker.replay.timers import Timer, site_of, timer_behind

CHECKED = {(3, 11), (3, 12), (3, 13), (3, 14), (3, 15)}


def test_this_python_was_checked() -> None:
    """A new version of Python is not taken on trust."""
    assert sys.version_info[:2] in CHECKED


async def test_a_failure_is_retrieved_when_its_task_was_read() -> None:
    """Waiting for the task does not read it."""

    async def fail() -> None:
        raise OSError

    task = asyncio.create_task(fail())
    await asyncio.wait((task,))
    assert not is_retrieved(task)
    task.exception()
    assert is_retrieved(task)


def never() -> asyncio.Future[None]:
    return asyncio.get_running_loop().create_future()


async def by_timeout() -> None:
    async with asyncio.timeout(0.001):
        await never()


async def by_within() -> None:
    async with within(0.001):
        await never()


async def by_wait_for() -> None:
    await asyncio.wait_for(never(), 0.001)


async def by_a_task() -> None:
    await asyncio.gather(asyncio.wait_for(never(), 0.001))


async def by_wait() -> None:
    await asyncio.wait((never(),), timeout=0.001)


async def by_as_completed() -> None:
    for each in asyncio.as_completed((never(),), timeout=0.001):
        await each


async def by_sleep() -> None:
    await asyncio.sleep(0.001)  # sleeps: its timer is the point


async def by_the_loop() -> None:
    asyncio.get_running_loop().call_later(60, print).cancel()


async def timers_of(handler: Callable[[], Awaitable[None]]) -> tuple[list[Timer], BaseException | None]:
    """Return the timers that a function sets, and its error."""
    loop, found = asyncio.get_running_loop(), list[Timer]()
    clock, began = loop.time, loop.time()

    def watch(schedule: Callable[..., Any]) -> Callable[..., Any]:
        def set_timer(when: float, callback: Any, *args: Any, **options: Any) -> Any:
            patch.setattr(loop, "time", clock)
            handle = schedule(when, callback, *args, **options)
            if (site := site_of(traceback.walk_stack(sys._getframe(1)))) is not None:
                found.append(
                    Timer((site.function, 1), site, asyncio.current_task(), partial(callback), handle)
                )
            return handle

        return set_timer

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: began)  # a limit that is over before it is entered sets no timer
        for name in ("call_at", "call_later"):
            patch.setattr(loop, name, watch(getattr(loop, name)))
        (error,) = await asyncio.gather(handler(), return_exceptions=True)
    return found, error


@pytest.mark.parametrize("handler", [by_timeout, by_within, by_wait_for, by_wait, by_as_completed, by_sleep])
async def test_a_timer_is_named_after_the_function_that_sets_it(handler: Any) -> None:
    """It counts once, under the same name on every version: journals hold that name."""
    timers, _ = await timers_of(handler)
    assert [(each.site.function, each.site.is_sleep) for each in timers] == [
        (handler.__name__, handler is by_sleep)
    ]


async def test_a_limit_asks_the_loop_whether_it_has_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so in `reschedule`, and sets a timer there if the answer is an earlier time."""
    loop, callers = asyncio.get_running_loop(), []
    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: callers.append(sys._getframe(1).f_code) or -math.inf)
        patch.setattr(loop, "call_at", lambda *_, **__: callers.append(sys._getframe(1).f_code))
        async with asyncio.timeout_at(0):  # noqa: ASYNC100 -- entering it is the point
            pass
    assert callers == 2 * [asyncio.Timeout.reschedule.__code__]


async def test_timers_set_on_the_loop_itself_are_left_alone() -> None:
    """Libraries set such timers for their connections."""
    assert (await timers_of(by_the_loop))[0] == []


@pytest.mark.parametrize("handler", [by_timeout, by_within, by_wait_for, by_a_task])
async def test_a_timeout_error_leads_to_its_limit(handler: Any) -> None:
    """So the next attempt gets its time again, and other limits stay expired."""
    (before,), _ = await timers_of(handler)
    (limit,), error = await timers_of(handler)
    (after,), _ = await timers_of(handler)
    (other,), _ = await timers_of(by_wait)
    assert isinstance(error, TimeoutError)
    assert timer_behind(error, [before, limit, after, other]) is limit
    assert timer_behind(error, [other]) is None
