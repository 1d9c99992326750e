"""Routes the timers that a handler sets through asyncio or AnyIO to its sequencer, and notes its new tasks.

asyncio has no hook for timers, and a loop has only one task factory. So four public methods of the event loop are
wrapped: `call_at`, `call_later`, `time` and `create_task`. Calls of steps and of the rest of the program pass through.
"""

from __future__ import annotations

import asyncio
import math
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from types import FrameType
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from flowfabric.worker.attempt import HANDLED, Attempt, handled_error
from flowfabric.worker.branches import INTERCEPTED, is_retrieved
from flowfabric.worker.held_calls import note_branch
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.replay.cancel_scopes import expire, is_of_scopes, sets_deadline
from flowfabric.worker.replay.library_limits import find_awaiting
from flowfabric.worker.replay.outside_steps import find_wait_without_time, is_own_code
from flowfabric.worker.replay.timers import find_setter, site_of
from flowfabric.worker.steps import steps_of

Value = TypeVar("Value")
Schedule = Callable[..., asyncio.TimerHandle]
_SETS_LIMIT: Final = asyncio.Timeout.reschedule.__code__


async def with_timers(run: Attempt, function: object, handler: Awaitable[Value]) -> Value:
    """Await the call of a task function. Its timers and those of its branches become events of the run."""
    loop = run.loop
    if not hasattr(loop, "flowfabric_timers"):
        for name in ("call_at", "call_later"):
            setattr(loop, name, partial(_set_timer, loop, getattr(loop, name)))
        setattr(loop, "time", partial(_read_clock, loop, loop.time))  # noqa: B010 -- a method
        setattr(loop, "create_task", partial(_create_task, loop, loop.create_task))  # noqa: B010 -- a method
        setattr(loop, "flowfabric_timers", True)  # noqa: B010 -- no attribute of its type
    run.module = getattr(function, "__module__", None) or ""
    INTERCEPTED.set(run)
    return await handler


def _calling_attempt(loop: asyncio.AbstractEventLoop) -> Attempt | None:
    """Return the attempt whose handler calls this loop. A thread inherits the variable, and may run another loop."""
    run: Attempt | None = INTERCEPTED.get()
    return None if run is None or run.loop is not loop or run.ended or is_in_step() else run


def _create_task(
    loop: asyncio.AbstractEventLoop, create: Callable[..., asyncio.Task[Any]], /, *args: Any, **options: Any
) -> asyncio.Task[Any]:
    if (run := _calling_attempt(loop)) is None:
        task = create(*args, **options)
        if is_in_step() and args:
            note_branch(task, args[0])
        return task
    former = HANDLED.set(handled_error())
    try:
        task = create(*args, **options)
    finally:
        HANDLED.reset(former)
    if run.lease.lease_epoch > 1 or (run.steps is not None and run.steps.sequencer.expired):
        _note_if_out_of_time(run, sys._getframe(1))  # pyright: ignore[reportPrivateUsage] -- documented
    if run.branches is None:
        run.branches = WeakKeyDictionary()
    run.branches[task] = asyncio.current_task(run.loop)
    if run.calls and args:
        note_branch(task, args[0])
    run.has_new_branches = True
    run.open_branches += 1
    task.add_done_callback(partial(_has_ended, run))
    return task


def _note_if_out_of_time(run: Attempt, creator: FrameType) -> None:
    if (caller := find_wait_without_time(creator)) is not None:
        run.ran_out_of_time |= run.lease.lease_epoch > 1
        sequencer = steps_of(run).sequencer
        sequencer.watches.note_no_time(sequencer.expired, site_of(traceback.walk_stack(caller)))


def _has_ended(run: Attempt, branch: asyncio.Task[Any]) -> None:
    run.open_branches -= 1
    if not is_retrieved(branch) and not run.ended:  # this is its first callback
        steps_of(run).failed_branches.add(branch)


def _read_clock(loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> float:
    """Return the loop's time, but hide it from a handler's `asyncio.Timeout` and cancel scopes.

    A limit that has passed would set no timer. It may have passed at one start only: by a fixed deadline, or a stall.
    Libraries see the time: they poll their connections with a limit of 0, and not equally often at each start.
    """
    if INTERCEPTED.get() is None or not _sets_limit(caller := sys._getframe(1)):  # pyright: ignore[reportPrivateUsage] -- documented
        return clock()
    run = _calling_attempt(loop)
    if run is None or (run.steps is not None and not run.steps.journal.counts_passed_limits):
        return clock()
    return -math.inf if _is_own_limit(run, caller) else clock()


def _sets_limit(caller: FrameType) -> bool:
    return caller.f_code is _SETS_LIMIT or sets_deadline(caller)


def _is_own_limit(run: Attempt, caller: FrameType) -> bool:
    if (setter := find_setter(caller)) is None:
        return caller.f_code is _SETS_LIMIT  # else the event loop calls a scope back
    return is_own_code(setter, run.module.partition(".")[0])


def _set_timer(
    loop: asyncio.AbstractEventLoop, schedule: Schedule, /, *args: Any, **options: Any
) -> asyncio.Handle:
    if (run := _calling_attempt(loop)) is None:
        return schedule(*args, **options)
    caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] -- documented
    is_scope = is_of_scopes(caller)
    if is_scope and not (sets_deadline(caller) and _is_own_limit(run, caller)):
        return schedule(*args, **options)
    if (site := site_of(traceback.walk_stack(caller))) is None:
        limit = find_awaiting(caller)
        return schedule(*args, **options) if limit is None else limit.catch(args[0], partial(*args[1:]))
    when, callback, *arguments = args
    has_passed = _sets_limit(caller) and when <= loop.time()
    later = None if has_passed else partial(schedule, when, **options)
    fire: partial[Any] = partial(expire, callback.__self__) if is_scope else partial(callback, *arguments)
    if not (sequencer := steps_of(run).sequencer).watches.take(site):
        return sequencer.set_timer(site, fire, later)
    if site.is_sleep:
        raise TimeoutError
    return loop.call_soon(fire)
