"""Coroutines that another one holds, to await them later: behind a semaphore, or in a tracer's wrapper of a task.

If the holder is cancelled before that, they are never awaited, and no `await` was forgotten.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator
from types import CoroutineType
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, WeakSet

from flowfabric.worker.branches import Task

ITEMS_MAX: Final = 16
"""A larger container is searched only if it begins with a coroutine."""
BY_BRANCH: Final[WeakKeyDictionary[Task, list[Any]]] = WeakKeyDictionary()
"""The coroutines that each running branch held at its creation."""
GIVEN_UP: Final[WeakSet[Any]] = WeakSet()
_HOLDERS: Final = (CoroutineType, list, tuple, dict)


def note_branch(task: Task, coroutine: object) -> None:
    """Note the coroutines that a new branch holds. The loop's task factory may have wrapped its own."""
    held = _find_held(coroutine)
    if task.get_coro() is not coroutine and _is_unstarted(coroutine):
        held.append(coroutine)
    if held:
        BY_BRANCH[task] = held
        task.add_done_callback(_end_branch)


def _end_branch(task: Task) -> None:
    held = BY_BRANCH.pop(task)
    if is_cancelled(task):
        GIVEN_UP.update(held)


def is_cancelled(task: Task | None) -> bool:
    """Say whether a task has got a cancel."""
    return task is not None and (task.cancelled() or task.cancelling() > 0)


def give_up(coroutine: object) -> None:
    """Note that a coroutine is about to be cancelled or closed, with the ones that it awaits."""
    for each in await_chain(coroutine):
        GIVEN_UP.update(_find_held(each))


def await_chain(coroutine: Any) -> Iterator[Any]:
    """Yield a coroutine and the ones that it awaits."""
    while inspect.iscoroutine(coroutine):
        yield coroutine
        coroutine = coroutine.cr_await


def _find_held(holder: object) -> list[Any]:
    """Return the unstarted coroutines in the variables of one, and in theirs."""
    found: dict[Any, None] = {}
    waiting: list[Any] = [holder]
    while waiting:
        frame = getattr(waiting.pop(), "cr_frame", None)
        for value in frame.f_locals.values() if frame is not None else ():
            if type(value) in _HOLDERS and value:
                new = [each for each in _items_of(value) if _is_unstarted(each) and each not in found]
                found.update(dict.fromkeys(new))
                waiting += new
    return [*found]


def _items_of(value: Any) -> Collection[Any]:
    if inspect.iscoroutine(value):
        return (value,)
    items = cast("Collection[Any]", value.values() if type(value) is dict else value)
    return items if len(items) <= ITEMS_MAX or type(next(iter(items))) is CoroutineType else ()


def _is_unstarted(value: Any) -> bool:
    is_coroutine = type(value) is CoroutineType  # `isinstance` would evaluate a lazy object
    return is_coroutine and inspect.getcoroutinestate(cast("Any", value)) == inspect.CORO_CREATED
