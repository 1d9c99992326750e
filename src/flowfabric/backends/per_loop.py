"""State with futures, tasks or locks, for a store that takes calls from any event loop.

Each loop has its own and meets the others in the store alone, as processes do.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final, Generic, TypeVar

T = TypeVar("T")


class PerLoop(Generic[T]):
    """One value for each event loop, made at its first use there."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make: Final = make
        self._adding: Final = threading.Lock()
        self._values: dict[asyncio.AbstractEventLoop, T] = {}

    def get(self) -> T:
        """Return the value of the running loop."""
        loop = asyncio.get_running_loop()
        if (found := self._values.get(loop)) is None:
            found = self._make()
            with self._adding:
                still_open = {each: value for each, value in self._values.items() if not each.is_closed()}
                self._values = {**still_open, loop: found}
        return found
