"""The asyncio tasks that a handler creates outside of steps, and how a pause stops them."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable, Mapping
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from flowfabric.deadlines import drop_error

Value = TypeVar("Value")
Task = asyncio.Task[Any]
Branches = Mapping[Task, Task | None]
"""Each task with the one that created it."""

ROUNDS_BEFORE_PAUSE: Final = 20
"""Rounds of the event loop in which a handler acts on its last event, before a pause stops it."""
CLEANUP_WAITS_S: Final = 60.0
"""How long a cleanup in a pause may go on after one of its branches was refused a step or wait."""
INTERCEPTED: Final = ContextVar[Any]("flowfabric_intercepted", default=None)
"""The attempt that gets the tasks and timers which are created here."""


def start_aside(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Value]) -> asyncio.Task[Value]:
    """Start a task of the worker for a handler. It is no branch, and neither are the tasks that it creates."""
    former = INTERCEPTED.set(None)
    try:
        return loop.create_task(work)
    finally:
        INTERCEPTED.reset(former)


def with_creators(branches: Branches | None, tasks: Iterable[Task | None]) -> list[Task]:
    """Return tasks with their creators, up to the handler's own task. Creators come first."""
    found: dict[Task, None] = {}
    for task in tasks:
        line: list[Task] = []
        while task is not None and task not in found:
            line.append(task)
            task = branches.get(task) if branches else None
        found.update(dict.fromkeys(reversed(line)))
    return [*found]


def is_retrieved(task: Task | None) -> bool:
    """Say whether the outcome of a finished task was read, or is no exception.

    This tells a branch that handles a failure from one that merely runs after it. asyncio keeps the fact only for its
    warning "exception was never retrieved". Without the attribute a failure counts as handled, so no decision changes.
    """
    return not getattr(task, "_log_traceback", False)


def stop(tasks: Iterable[Task]) -> None:
    """Cancel branches for a pause, in the order of `with_creators`.

    A cancel of the handler does not pass through `asyncio.wait` or `as_completed`. A task group ignores a cancelled
    member, and an expired `asyncio.timeout` takes a bare `CancelledError` for its own. So each task needs a cancel, or
    it would go on without its results. A creator wakes first: a cancel that it passes on cuts off no cleanup.
    """
    for task in tasks:
        task.add_done_callback(drop_error)
        task.cancel("it waits")
