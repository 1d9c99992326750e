"""Deadlines and shields that hold also in a task that was cancelled and cleans up."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from flowfabric.blocks import async_block

Value = TypeVar("Value")

if sys.version_info >= (3, 11, 3):
    within = asyncio.timeout
else:

    @async_block
    async def within(seconds: float | None) -> AsyncGenerator[asyncio.Timeout]:
        """Raise `TimeoutError` when the block takes longer than this; None is no limit.

        It is `asyncio.timeout`, which takes its own end for a cancellation in such tasks, in Python before 3.11.3.
        """
        task = asyncio.current_task()
        assert task is not None, "deadlines are for tasks"
        cancellations = task.cancelling()
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                yield limit
        except asyncio.CancelledError as error:
            if limit.expired() and task.cancelling() <= cancellations:
                raise TimeoutError from error
            raise


def shield(work: asyncio.Future[Value]) -> asyncio.Future[Value]:
    """Return `asyncio.shield(work)`. An error that comes after all waiters were cancelled is dropped, not logged."""
    if not work.done():
        work.add_done_callback(drop_error)
    return asyncio.shield(work)


async def clean_up(work: Awaitable[object]) -> None:
    """Await the cleanup of a block before outer blocks close the things that it needs.

    The first cancel is raised afterwards, whether it came before or comes meanwhile. A second one ends the wait, but
    not the cleanup.
    """
    is_cancelled = isinstance(sys.exception(), asyncio.CancelledError)
    task = asyncio.ensure_future(work)
    with shield_from_scopes():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            if not is_cancelled:
                await asyncio.wait((task,))
            raise


def shield_from_scopes() -> AbstractContextManager[object]:
    """Shield a block from the scopes of AnyIO, if the program has imported it. They repeat a cancel at every await."""
    scope = getattr(sys.modules.get("anyio"), "CancelScope", None)
    return nullcontext() if scope is None else scope(shield=True)


def is_in_cancelled_scope() -> bool:
    """Say whether a scope of AnyIO will cancel the current task at its next await."""
    deadline = getattr(sys.modules.get("anyio"), "current_effective_deadline", None)
    return deadline is not None and deadline() == -math.inf


def drop_error(work: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a finished future as never retrieved."""
    if not work.cancelled():
        work.exception()


def cancels_of(task: asyncio.Task[Any] | None) -> int:
    """Return a task's count of cancels, to compare it with a later one.

    The count alone says little: before Python 3.13 a task group that has failed leaves it raised for good.
    """
    return task.cancelling() if task is not None else 0


def is_cancelling() -> bool:
    """Say whether the current task was cancelled itself, and not only something that it awaited."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def take_cancellation() -> None:
    """Withdraw the current task's cancel requests, after it has caught the `CancelledError` and goes on.

    Deadlines cannot tell themselves from a cancellation that is still pending, in Python before 3.11.3.
    """
    task = asyncio.current_task()
    while task is not None and task.cancelling():
        task.uncancel()


async def hedge(call: Callable[[], Awaitable[Value]], every_s: float) -> Value:
    """Make a repeatable call, and another beside it after each interval. The first to end decides."""
    copies: list[asyncio.Future[Value]] = []
    try:
        while not any(each.done() for each in copies):
            copies.append(asyncio.ensure_future(call()))
            await asyncio.wait(copies, timeout=every_s, return_when=asyncio.FIRST_COMPLETED)
        return next(each for each in copies if each.done()).result()
    finally:
        for each in copies:
            each.cancel()
        await asyncio.gather(*copies, return_exceptions=True)


async def join(thread: threading.Thread, timeout_s: float | None = None) -> None:
    """Wait for a thread's end, without the default executor: functions that hang may fill that."""
    ended = Future[None]()
    ended.set_running_or_notify_cancel()
    waiter = threading.Thread(target=lambda: ended.set_result(thread.join(timeout_s)), daemon=True)
    try:
        waiter.start()
    except RuntimeError:  # Python is ending, or has no thread left
        return thread.join(timeout_s)
    await asyncio.wrap_future(ended)
    return waiter.join()
