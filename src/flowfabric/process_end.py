"""Ends the process of a command that has finished.

Python waits for threads, pools and coroutines without a limit. A stopped worker would stay, and its pools would go on
with the work of runs that others have taken over.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

GRACE_S: Final = 5.0


class ProcessEnd:
    """The time limit of this process's end."""

    is_ours: bool = False
    """The process runs a command and nothing else. A program that calls one ends by itself."""
    not_before_s: float = 0.0
    """By the monotonic clock: threads have the rest of a worker's drain."""
    replace: Callable[[], object] | None = None
    """Starts the command again in this process."""

    def __init__(self) -> None:
        self._exit_handlers: Final = threading.RLock()
        """Held by the thread that runs them."""

    def limit(self, status: int) -> None:
        """End the process with this status if it has not ended after a grace."""
        if self.is_ours:
            atexit.register(self._exit_handlers.acquire)  # the latest runs first
            timer = threading.Timer(
                max(GRACE_S, self.not_before_s - time.monotonic()), self._force, (status,)
            )
            timer.daemon = True
            with suppress(RuntimeError):  # no thread can start
                timer.start()

    def end_stuck(self, *, is_stopping: bool) -> None:
        """Replace or end the process from another thread, because its main one is blocked."""
        try:
            if self.replace is not None and not is_stopping:
                self.replace()
            kill_children()
        finally:
            os._exit(1)

    def _force(self, status: int) -> None:
        from flowfabric.telemetry import log  # noqa: PLC0415 -- commands start without it

        if not self._exit_handlers.acquire(blocking=False):
            kill_children()  # an exit handler waits for them
            return
        try:
            threads = [each.name for each in threading.enumerate() if not each.daemon]
            log.get_logger("flowfabric").warning("exit_forced", threads=threads)
            kill_children()
            atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage] -- they send the last traces and errors
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(status)


def kill_children() -> None:
    """Kill the processes of `multiprocessing` and of pools, which would outlive this one."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        for child in multiprocessing.active_children():
            child.kill()


PROCESS_END: Final = ProcessEnd()
