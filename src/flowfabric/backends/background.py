"""Tasks that a store runs beside the calls of its users, until it is closed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

CLOSED: Final = "the store was closed"
"""The message for calls that it could not serve any more."""
FAREWELL_S: Final = 2.0
"""How long closing waits for the last writes of this process."""


class Background:
    """Tasks that end with their store."""

    def __init__(self) -> None:
        self._tasks: Final[set[asyncio.Task[Any]]] = set()
        self._is_closed = False

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run something until it ends or the store is closed, perhaps before it has begun.

        A failure is for the code that awaits the task; the event loop reports it when none does.
        """
        task = asyncio.create_task(work)
        if self._is_closed:
            task.cancel()
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self, first: Callable[[], Awaitable[None]] | None = None) -> None:
        """End all tasks, after `first` has had a moment."""
        if first is not None:
            with contextlib.suppress(TimeoutError):  # other processes find what is left undone
                await asyncio.wait_for(first(), FAREWELL_S)
        self._is_closed = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
