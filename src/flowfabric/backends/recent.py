"""A cache for counts: they take long in a very full store, and every open dashboard requests them.

A quick answer is never cached. A slow one is kept for a time that grows with its duration, so that counting takes a
small part of the time, however many people look. A later request gets the last answer once more, and renews it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

import msgspec

from flowfabric.deadlines import drop_error

Call = Callable[[Any], Coroutine[Any, Any, Any]]

MINUTE_MS: Final = 60_000
"""Answers about the past begin with whole minutes."""
QUICK_S: Final = 0.05
"""A count that takes no longer is not cached."""
PART_OF_TIME: Final = 10
"""Reading the same takes at most this part of the time."""
KEPT_S: Final = 30.0
"""No answer is older, unless something else is said."""
KEPT_MAX: Final = 100


class _CacheEntry:
    """One question: its last answer, and the task that reads a newer one."""

    def __init__(self) -> None:
        self.answer: Any = None
        self.read_at: float = 0.0
        self.took_s: float = 0.0
        self.reading: asyncio.Task[Any] | None = None


class Recent:
    """Calls a read operation, or remembers. Belongs to one event loop."""

    def __init__(self, call: Call, *, kept_s: float = KEPT_S) -> None:
        self._call = call
        self._kept_s = kept_s
        self._known: dict[Hashable, _CacheEntry] = {}

    async def __call__(self, command: Hashable) -> Any:
        """Answer a command. The time since a moment ago is the same for everybody who asks within a minute."""
        from_ms = getattr(command, "from_ms", None)
        if isinstance(command, msgspec.Struct) and from_ms:
            command = msgspec.structs.replace(command, from_ms=from_ms - from_ms % MINUTE_MS)
        now = asyncio.get_running_loop().time()
        known = self._known.setdefault(command, _CacheEntry())
        age_s = now - known.read_at
        is_kept = known.took_s > QUICK_S and age_s < self._kept_s
        if known.reading is None and not (is_kept and age_s < PART_OF_TIME * known.took_s):
            known.reading = asyncio.create_task(self._read(command, known))
            known.reading.add_done_callback(drop_error)
        if is_kept or known.reading is None:
            return known.answer
        return await asyncio.shield(known.reading)

    async def _read(self, command: Hashable, known: _CacheEntry) -> Any:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        try:
            answer = await self._call(command)
            known.answer, known.read_at, known.took_s = answer, begun, loop.time() - begun
        finally:
            known.reading = None
            if known.took_s <= QUICK_S or len(self._known) > KEPT_MAX:
                self._known.pop(command, None)
        return answer
