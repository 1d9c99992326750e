"""The failures that can have decided when a branch comes to a place.

A branch is under the influence of the failures that it has got. It passes that on to the branches that it starts, and
to all that go on between one of its events and the next event: it may have woken them by a lock or by its end.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Final

Names = tuple[str, ...]

NAMES_MAX: Final = 32
"""So many failures stand for all."""
SLOW_CANCEL: Final = ""
"""Stands for the end of any slow cancel. Once that is forgotten, the branches behind it go on sooner."""
OWN: Final = ContextVar[Names]("influence", default=())
"""That of the current task."""


def add(name: str) -> None:
    """Note that the current task gets a failure."""
    OWN.set(_join(OWN.get(), (name,)))


class Influence:
    """That of the latest event of one start of a handler."""

    def __init__(self) -> None:
        self.latest: Names = ()
        """The failures that the tasks of its turn are under."""
        self.is_limit: bool = False
        """The event is the expiry of a time limit."""
        self._task_ids: set[int] = set()
        """Of the tasks that have got an event of their own in that turn."""

    def pass_on(
        self, task: object, names: Names, *, shares_turn: bool = False, is_limit: bool = False
    ) -> None:
        """Note that an event reaches a task that is under an influence."""
        self.is_limit = is_limit
        if not shares_turn:
            self.latest = ()
            self._task_ids.clear()
        self.latest = _join(self.latest, names)
        self._task_ids.add(id(task))

    def end_slow_cancel(self) -> None:
        """Note that the current task, and all that it wakes, have waited for the turn of a cancel's end."""
        add(SLOW_CANCEL)
        self.latest = _join(self.latest, (SLOW_CANCEL,))

    def take(self) -> Names:
        """Note that the current task goes on after the latest event, and return its influence."""
        if self.latest and id(asyncio.current_task()) not in self._task_ids:
            OWN.set(_join(OWN.get(), self.latest))
        return OWN.get()


def _join(names: Names, more: Names) -> Names:
    return (*dict.fromkeys((*names, *more)),)[:NAMES_MAX] if more else names
