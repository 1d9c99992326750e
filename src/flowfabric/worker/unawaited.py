"""Calls of an async task's context that nobody awaits.

Such a call does nothing. Once nothing can await it any more, the attempt fails for good and names the line; calls that
only report something are a warning in the run's log. Calls that run beside the task are left alone until it ends.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable, Collection, Coroutine
from pathlib import PurePath
from sys import (
    _getframe,  # pyright: ignore[reportPrivateUsage] -- the documented way to see one's caller
    getrefcount,
)
from types import CodeType, CoroutineType
from typing import Any, Final, Literal, TypeVar, cast

import msgspec

from flowfabric.worker import held_calls
from flowfabric.worker.attempt import CURRENT, Attempt
from flowfabric.worker.branches import Task, with_creators
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.task_output import TaskLog

Function = TypeVar("Function", bound=Callable[..., Coroutine[Any, Any, Any]])
Sort = Literal["work", "wait", "report"]
"""Work is lost when a task leaves it behind. A report changes nothing for the run."""

CATEGORY: Final = "never_awaited"
_LOOK_AT: Final = 64
"""With so many calls, and again with twice as many, the ended ones are dropped."""


class Call(msgspec.Struct, frozen=True):
    """A call that was begun."""

    coroutine: CoroutineType[Any, Any, Any]
    code: CodeType
    """The function that made it."""
    instruction: int
    """Where in that function."""
    name: str
    about: Any
    """Its first argument: a name, or a task."""
    sort: Sort
    task: Task | None = None
    """The task that made it."""

    @property
    def is_given_up(self) -> bool:
        """Whether a cancel explains that it has not begun."""
        return self.coroutine in held_calls.GIVEN_UP or held_calls.is_cancelled(self.task)

    @property
    def place(self) -> str:
        """File, line and call, as messages name them."""
        lines = (line for start, end, line in self.code.co_lines() if start <= self.instruction < end)
        shown = f'"{self.about}"' if isinstance(self.about, str) else getattr(self.about, "name", "")
        return f"{PurePath(self.code.co_filename).name}, line {next(lines, '?')}: {self.name}({shown})"


def call(name: str, sort: Sort = "work") -> Callable[[Function], Function]:
    """Note each call of an async method of something that belongs to an attempt, under this name."""

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def begin(self: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            coroutine: Any = function(self, *args, **kwargs)
            frame = _getframe(1)
            about = args[0] if args and sort != "report" else None  # which may be large
            task = asyncio.current_task(self._run.loop)
            _note(self._run, Call(coroutine, frame.f_code, frame.f_lasti, name, about, sort, task))
            return coroutine

        return cast("Function", _mark_async(begin))

    return decorate


def note_function(coroutine: Any, name: str) -> None:
    """Note that a task has called the function of another one, which does nothing either before it is awaited."""
    run = CURRENT.get()
    if run is not None and not run.ended and inspect.iscoroutine(coroutine):
        frame = _getframe(2)
        _note(
            run,
            Call(coroutine, frame.f_code, frame.f_lasti, name, None, "work", asyncio.current_task(run.loop)),
        )


def _mark_async(function: Callable[..., Any]) -> Callable[..., Any]:
    """Have libraries take a function that returns a coroutine for an `async def`."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    function.__dict__["_is_coroutine"] = getattr(asyncio.coroutines, "_is_coroutine", None)
    return function


def _note(run: Attempt, call: Call) -> None:
    calls: list[Call] = run.calls
    count = len(calls)
    if count:
        last = calls[-1]
        if getrefcount(last.coroutine) == _ONE and _has_not_begun(last):
            try:
                _report(run, last)
            except PermanentError:
                call.coroutine.close()
                raise
        if count >= _LOOK_AT and not count & (count - 1):
            run.calls = [each for each in calls if each.coroutine.cr_frame is not None]
    run.calls.append(call)


async def _nothing() -> None: ...


def _count_one() -> int:
    call = Call(_nothing(), _nothing.__code__, 0, "", None, "work")
    count = getrefcount(call.coroutine)
    call.coroutine.close()
    return count


_ONE: Final = _count_one()
"""The count of a coroutine that is only noted here, so that nothing can await it any more."""


def _has_not_begun(call: Call) -> bool:
    frame = call.coroutine.cr_frame
    return frame is not None and inspect.getcoroutinestate(call.coroutine) == inspect.CORO_CREATED


def _report(run: Attempt, call: Call) -> None:
    """Fail the attempt, or warn, because of a call that was never awaited."""
    call.coroutine.close()
    if call.is_given_up:
        return
    message = f"{call.place} was never awaited, so it did nothing: write `await` before it"
    if call.sort == "report":
        if not run.is_past:
            TaskLog(run).warning(message)
        return
    run.never_awaited = run.never_awaited or message
    raise PermanentError(message, category=CATEGORY)


def look_back(run: Attempt) -> None:
    """Check the calls of a task that returns now.

    Raises: `PermanentError` for a call that was never awaited.
    """
    if run.never_awaited:
        raise PermanentError(run.never_awaited, category=CATEGORY)
    calls = [each for each in run.calls if each.coroutine.cr_frame is not None]
    if not calls:
        return
    tasks = asyncio.all_tasks()
    scheduled = _held_by(tasks)
    goes_on = _held_by([task for task in tasks if not _is_ending(run, task)])
    for each in calls:
        if each.coroutine not in scheduled and _has_not_begun(each):
            _report(run, each)
        elif each.coroutine in goes_on and each.sort == "work":
            TaskLog(run).warning(
                f"{each.place} had not ended when the task returned, and its result is lost: await it, or cancel it"
            )


def _is_ending(run: Attempt, task: Task) -> bool:
    """Say whether a task is cancelled, or a creator that has yet to pass its cancel on."""
    line = with_creators(run.branches, [task])
    return any(each is not run.own_task and each.cancelling() and not each.done() for each in line)


def let_go(run: Attempt) -> None:
    """Close the unstarted calls of a task that waits, and makes them again later: Python would warn of them."""
    calls = [each for each in run.calls if _has_not_begun(each)]
    scheduled = _awaited_by(asyncio.all_tasks()) if calls else ()
    for each in calls:
        if each.coroutine not in scheduled:
            each.coroutine.close()


def explain(run: Attempt, message: str) -> str | None:
    """Return the call whose missing `await` explains an error, such as `'coroutine' object is not subscriptable`."""
    if run.never_awaited:
        return run.never_awaited
    if "coroutine" not in message:
        return None
    for each in run.calls:
        if _has_not_begun(each) and not each.is_given_up:
            each.coroutine.close()
            return f"{each.place} was never awaited: write `await` before it ({message})"
    return None


def _held_by(tasks: Collection[Task]) -> set[Any]:
    """Return the coroutines that tasks await now or later."""
    return _awaited_by(tasks).union(*(held_calls.BY_BRANCH.get(task, ()) for task in tasks))


def _awaited_by(tasks: Collection[asyncio.Task[Any]]) -> set[Any]:
    """Return the coroutines that tasks run, and the ones that these await."""
    return {each for task in tasks for each in held_calls.await_chain(task.get_coro())}
