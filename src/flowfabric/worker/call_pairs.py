"""The call that `ctx.undo("book", ...)` stands for, where a handler calls the task `book` several times."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from itertools import chain
from typing import Any, Final
from weakref import WeakKeyDictionary

from flowfabric.worker.branches import Branches, with_creators


class CallPairs:
    """Pairs the numbered calls of one task with the registrations under its name, in one start of a handler."""

    def __init__(self) -> None:
        self._single: Final = OrderedDict[str, bool]()
        """The calls without a registration, in the order of their beginning; True once one has succeeded."""
        self._by_branch: Final = WeakKeyDictionary[Any, deque[str]]()
        """The successful ones, by the task that made them."""
        self._below: Final = WeakKeyDictionary[Any, deque[str]]()
        """All, by the creators of that task."""
        self._early: int = 0
        """Registrations that came before their calls."""

    def begin(self, call: str, branches: Branches | None) -> None:
        """Note the beginning of a call in the current branch."""
        if self._early:
            self._early -= 1
        else:
            self._single[call] = False
            for creator in with_creators(branches, [asyncio.current_task()])[:-1]:
                self._below.setdefault(creator, deque()).append(call)

    def succeed(self, call: str) -> None:
        """Note that the current branch has got the result of a call."""
        if call in self._single:
            self._single[call] = True
            self._by_branch.setdefault(asyncio.current_task(), deque()).append(call)

    def register(self) -> str | None:
        """Return the first successful call without a registration, if possible of this branch or one below it."""
        nearest = [each.get(asyncio.current_task(), deque[str]()) for each in (self._by_branch, self._below)]
        for calls in nearest:
            while calls and calls[0] not in self._single:
                calls.popleft()
        call = next(filter(self._single.get, chain(*nearest, self._single)), None)
        if call is None:
            self._early += 1
        else:
            del self._single[call]
        return call
