"""Watches a worker's event loop from the thread that renews leases, and names a task that blocks it."""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from types import FrameType
from typing import Final

from flowfabric.telemetry import log
from flowfabric.virtual_time import clock_of

_LOG: Final = log.get_logger("flowfabric.worker")

LOOK_GAP_MAX_S: Final = 5.0
"""A longer time between two looks counts as this much: the whole process stood still, and not just the loop."""


class LoopWatch:
    """Pings the event loop in which it was made."""

    def __init__(self, warning_s: float) -> None:
        self._warning_s = warning_s
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._now = clock_of(self._loop)
        self._looked_at = self._blocked_s = 0.0
        self._is_pinged = self._has_warned = False

    def look(self, *, pings: bool) -> float:
        """Return for how many seconds the loop has not answered. If it has, ping it again."""
        before, self._looked_at = self._looked_at, self._now()
        if not self._is_pinged:
            self._blocked_s, self._is_pinged = 0.0, pings
            if pings:
                try:
                    self._loop.call_soon_threadsafe(self._pong, self._looked_at)
                except RuntimeError:  # the loop is closed
                    self._is_pinged = False
            return 0.0
        self._blocked_s += min(self._looked_at - before, LOOK_GAP_MAX_S)
        if self._blocked_s > self._warning_s and not self._has_warned:
            self._has_warned = True
            _LOG.warning("event_loop_blocked", blocked_s=round(self._blocked_s, 2), **self.find_culprit())
        return self._blocked_s

    def _pong(self, pinged_at: float) -> None:
        if self._has_warned:
            _LOG.warning("event_loop_free_again", blocked_s=round(self._now() - pinged_at, 2))
        self._has_warned = self._is_pinged = False

    def find_culprit(self) -> dict[str, str]:
        """Name the task that holds the loop, and where it is."""
        found: dict[str, str] = {}
        if (task := asyncio.current_task(self._loop)) is not None:
            found["task"] = task.get_name()
        for frame, line in self._read_stack()[:1]:
            found["at"] = f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
        found["hint"] = (
            "use `def` instead of `async def`, or asyncio.to_thread, for work that blocks; "
            "process=True for work that computes"
        )
        return found

    @property
    def is_at_breakpoint(self) -> bool:
        """Say whether pdb, or a debugger like it, holds the loop."""
        return any(frame.f_globals.get("__name__") == "bdb" for frame, _ in self._read_stack())

    def _read_stack(self) -> list[tuple[FrameType, int]]:
        frame = sys._current_frames().get(self._thread)  # pyright: ignore[reportPrivateUsage] -- diagnosis
        return [] if frame is None else [*traceback.walk_stack(frame)]
