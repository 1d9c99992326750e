"""The default executor of a worker's process: it runs plain steps of async tasks, and `asyncio.to_thread`.

A timeout ends a task and not its thread. Threads that hang would fill the pool, and every later step would wait.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, TypeVar

from flowfabric.worker.attempt import CURRENT, Attempt

STUCK_AFTER_S: Final = 120.0
"""A function is stuck once it has outlasted its attempt at two looks that are so far apart."""

Value = TypeVar("Value")


class ThreadPool(ThreadPoolExecutor):
    """Has a thread for each slot beside asyncio's few, and as many again for stuck functions."""

    def __init__(self, concurrency: int) -> None:
        self._stuck_max = concurrency + min(32, (os.cpu_count() or 1) + 4)
        self._owners: dict[Future[Any], Attempt] = {}
        super().__init__(2 * self._stuck_max, "asyncio")

    def submit(self, fn: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Future[Value]:
        """Queue a function, and note its attempt."""
        future = super().submit(fn, *args, **kwargs)
        if (attempt := CURRENT.get()) is not None:
            self._owners[future] = attempt
            future.add_done_callback(self._owners.pop)
        return future

    async def watch(self, on_worn_out: Callable[[int], None]) -> None:
        """Call `on_worn_out` with the number of stuck functions once they hold half of the threads."""
        left: set[Future[Any]] = set()
        while True:
            await asyncio.sleep(STUCK_AFTER_S)
            stuck = sum(each.running() for each in left)
            if stuck >= self._stuck_max:
                return on_worn_out(stuck)
            left = {each for each, attempt in self._owners.copy().items() if attempt.ended and each.running()}
