"""A bound on the waits for results, for `asyncio.gather` over thousands of runs.

A wait holds a connection to its server, or reads its store again and again. Further calls stand in line, and poll
meanwhile. The bound is half of the open files that other requests leave.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

from flowfabric import open_files
from flowfabric.backends.per_loop import PerLoop
from flowfabric.deadlines import within

WAITS_MIN, WAITS_MAX = 16, 1_024
OTHER_FILES: Final = 128
POLLS_PER_S: Final = 200
POLL_PAUSE_MIN_S: Final = 0.5


class _Line:
    """The waits of one event loop."""

    def __init__(self) -> None:
        share = (open_files.read_limit() - OTHER_FILES) // 2
        self.places: Final = asyncio.Semaphore(min(WAITS_MAX, max(WAITS_MIN, share)))
        self._length: int = 0

    async def take_place(self, left_s: float) -> bool:
        """Return False if a poll is due first."""
        if not self.places.locked():
            return await self.places.acquire()
        self._length += 1
        try:
            async with within(min(left_s, max(POLL_PAUSE_MIN_S, self._length / POLLS_PER_S))):
                return await self.places.acquire()
        except TimeoutError:
            return False
        finally:
            self._length -= 1


_lines: Final = PerLoop(_Line)


@asynccontextmanager
async def take_turn(left_s: float) -> AsyncGenerator[bool]:
    """Yield within `left_s` whether the next read of a result may wait."""
    line = _lines.get()
    has_place = await line.take_place(left_s)
    try:
        yield has_place
    finally:
        if has_place:
            line.places.release()
