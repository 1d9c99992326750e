"""Tells the end of an event loop from other cancels.

`asyncio.run` and other runners cancel every task at their end. A handler must not take that for a cancel of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final


class LoopEnd(asyncio.Future[None]):
    """Calls a function when all tasks are cancelled, before any of them runs again."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        super().__init__()
        self._on_end: Final = on_end
        self._watcher: Final = asyncio.create_task(self._watch(), name="flowfabric-loop-end")

    async def _watch(self) -> None:
        await self

    def close(self) -> None:
        """End the watch."""
        if not self.done():
            self.set_result(None)

    def cancel(self, msg: Any = None) -> bool:
        """Take the cancel of the watching task, which passes it on at once."""
        if not self.done():
            self._on_end()
        return super().cancel(msg)
