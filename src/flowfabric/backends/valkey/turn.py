"""Gathering the requests of one turn of the event loop, so that many share a call.

Nothing waits for company. What must stay true: a caller that is cancelled takes nobody with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, Generic, TypeVar

from flowfabric.backends.background import Background
from flowfabric.backends.per_loop import check_loop
from flowfabric.contract.errors import Unavailable, own_copy

Entry = TypeVar("Entry")


class Turns(Generic[Entry]):
    """Gathers entries, and passes on those of each turn."""

    def __init__(self, deal: Callable[[list[Entry]], Coroutine[Any, Any, None]]) -> None:
        self._deal: Final = deal
        self._loop: Final = asyncio.get_running_loop()
        self._turn: list[Entry] = []
        self.spawn: Final = Background().spawn

    def add(self, entry: Entry) -> None:
        """Have an entry dealt with, together with the others of this turn."""
        check_loop(self._loop)
        if not self._turn:
            self._loop.call_soon(self._start)
        self._turn.append(entry)

    def _start(self) -> None:
        turn, self._turn = self._turn, []
        self.spawn(self._deal(turn))


def tell(answers: Iterable[asyncio.Future[Any]], error: BaseException) -> None:
    """Fail the answers that are still open, each with an error of its own."""
    for answer in answers:
        if not answer.done():
            answer.set_exception(
                own_copy(error) if isinstance(error, Exception) else Unavailable("the store is being closed")
            )
