"""Routes the timers that a handler sets through asyncio to its sequencer.

asyncio has no hook for timers, so `call_at` and `call_later` of the event loop are wrapped. Timers of steps, of the
engine and of the rest of the program pass through.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from types import FrameType
from typing import Any, Final, TypeVar

from flowfabric.worker.attempt import Attempt
from flowfabric.worker.steps import is_in_step, steps_of

Value = TypeVar("Value")
Schedule = Callable[..., asyncio.TimerHandle]

_TIMER_MODULES: Final = frozenset({"asyncio.futures", "asyncio.tasks", "asyncio.timeouts"})
_TRANSPARENT_MODULES: Final = _TIMER_MODULES | {
    "asyncio.taskgroups",
    "contextlib",
    "flowfabric.deadlines",
    "flowfabric.testing.stand_ins",
    "flowfabric.worker.replay.first",
}
"""Modules that set timers on behalf of their caller."""
_OUTERMOST_MODULES: Final = frozenset({__name__, "asyncio.events", "asyncio.base_events", "asyncio.runners"})
_ATTEMPT: Final[ContextVar[Attempt | None]] = ContextVar("flowfabric_timers", default=None)


async def with_timers(run: Attempt, handler: Awaitable[Value]) -> Value:
    """Await a handler. Its timers become events of the run, also those of the tasks that it creates."""
    loop = run.loop
    if not hasattr(loop, "flowfabric_timers"):
        for name in ("call_at", "call_later"):
            setattr(loop, name, partial(_set_timer, getattr(loop, name)))
        setattr(loop, "flowfabric_timers", True)  # noqa: B010 -- no attribute of its type
    _ATTEMPT.set(run)
    return await handler


def _set_timer(schedule: Schedule, /, *args: Any, **options: Any) -> asyncio.TimerHandle:
    run = _ATTEMPT.get()
    if run is None or run.ended or is_in_step():
        return schedule(*args, **options)
    here = inspect.currentframe()
    caller = here.f_back if here is not None else None
    del here  # a frame that refers to itself waits for the garbage collector
    if caller is None or (site := site_of(caller)) is None:
        return schedule(*args, **options)
    when, callback, *arguments = args
    return steps_of(run).sequencer.set_timer(
        site,
        partial(callback, *arguments),
        partial(schedule, when, **options),
        is_own_sleep=caller.f_code is asyncio.sleep.__code__ and asyncio.current_task() is run.own_task,
        limit=getattr(callback, "__self__", None),
    )


def site_of(caller: FrameType) -> str | None:
    """Return the handler's innermost function on the stack of a timer, or None if the timer is not the handler's.

    Journals identify timers by this name, so it must not change. It is empty for a task that runs `asyncio.sleep` or
    `asyncio.wait_for` directly.
    """
    if caller.f_globals.get("__name__") not in _TIMER_MODULES:
        return None
    site = ""
    frame: FrameType | None = caller
    while frame is not None and (module := frame.f_globals.get("__name__", "")) not in _OUTERMOST_MODULES:
        if module not in _TRANSPARENT_MODULES:
            if module.startswith("flowfabric."):
                return None
            site = site or frame.f_code.co_qualname
        frame = frame.f_back
    return site
