"""The time between two turns. The event loop does not say when a handler blocks, so its rounds are counted."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

ROUNDS: Final = 40
"""Rounds of the event loop in which an event reaches every task of the handler that awaits it."""
THREAD_ROUNDS: Final = 6


class Rounds:
    """The countdown of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._left: int = 0
        self.countdown: asyncio.Future[None] | None = None
        """Set while the handler may still act on its last event."""

    def renew(self) -> None:
        """Begin a running countdown anew."""
        self._left = ROUNDS if self._steps.run.own_task is not None else THREAD_ROUNDS

    def let_handler_run(self) -> asyncio.Future[None]:
        """Return a future that is done when the handler has acted on its last event."""
        self.renew()
        if (countdown := self.countdown) is None:
            countdown = self.countdown = self._steps.run.loop.create_future()
            self._count_down(countdown)
        return countdown

    def _count_down(self, countdown: asyncio.Future[None]) -> None:
        steps = self._steps
        self._left -= 1
        if self._left > 0:
            steps.run.loop.call_soon(self._count_down, countdown)
            return
        self.countdown, steps.run.has_new_branches = None, False
        if steps.tasks:
            steps.cleanups.look()
        if not countdown.done():
            countdown.set_result(None)
