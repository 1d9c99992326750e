"""Counting again only after a while: counts of a very full store take long, and every open dashboard asks for them.

An answer that was quick is never given twice. What took longer is kept for a time that grows with what it took, so that
counting takes a small part of the time, however many people look. Who asks later than that gets the last answer once
more, and has it renewed for whoever asks next.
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
"""What takes no longer is done every time."""
PART_OF_TIME: Final = 10
"""Reading the same takes at most this part of the time."""
KEPT_S: Final = 30.0
"""No answer is older, unless something else is said."""
KEPT_MAX: Final = 100


class _Known:
    """One question: its last answer, and who is finding out a newer one."""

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
        self._known: dict[Hashable, _Known] = {}

    async def __call__(self, command: Hashable) -> Any:
        """Answer a command. The time since a moment ago is the same for everybody who asks within a minute."""
        from_ms = getattr(command, "from_ms", None)
        if isinstance(command, msgspec.Struct) and from_ms:
            command = msgspec.structs.replace(command, from_ms=from_ms - from_ms % MINUTE_MS)
        now = asyncio.get_running_loop().time()
        known = self._known.setdefault(command, _Known())
        age_s = now - known.read_at
        is_kept = known.took_s > QUICK_S and age_s < self._kept_s
        if known.reading is None and not (is_kept and age_s < PART_OF_TIME * known.took_s):
            known.reading = asyncio.create_task(self._read(command, known))
            known.reading.add_done_callback(drop_error)
        if is_kept or known.reading is None:
            return known.answer
        return await asyncio.shield(known.reading)

    async def _read(self, command: Hashable, known: _Known) -> Any:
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
