"""State with futures, tasks or locks belongs to one event loop.

SQLite takes calls from any loop: each has its own state and meets the others in the store alone, as processes do. Other
stores refuse a foreign loop, before its call joins a queue of theirs: it would fail or strand the calls beside it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from flowfabric.contract.errors import Misuse

T = TypeVar("T")


def check_loop(own: asyncio.AbstractEventLoop | None) -> asyncio.AbstractEventLoop:
    """Return the running loop. Raises `Misuse` if a store or client belongs to another one."""
    loop = asyncio.get_running_loop()
    if own is not loop and own is not None:
        raise Misuse(
            "this client belongs to another event loop: open one client per loop, or use connect_sync in threads"
        )
    return loop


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
