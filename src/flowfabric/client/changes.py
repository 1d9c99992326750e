"""Following what happens to all runs: `async for change in ff.changes(...)`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Self

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.change import Change, ChangeRead


class Changes(AsyncIterator[Change]):
    """Changes as they happen, at least once each and in order for every run."""

    def __init__(self, stores: Stores, query: ChangeRead) -> None:
        self._stores: Stores = stores
        self._query: ChangeRead = query
        self._page: list[Change] = []
        self._next: str | None = query.after
        self._limit: int = query.limit if query.after is None else 1
        """The cursor moves by pages. They begin small, or a reader that always stops early would never advance."""
        self.cursor: str | None = query.after
        """Go on here later: `ff.changes(after=cursor)` repeats the changes of the current page, at most 1,000."""
        self.missed: bool = False
        """Some changes were gone before they could be read: read again what you keep about runs."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while not self._page:
            self.cursor = self._next
            wait_ms = limits.WAIT_MAX_MS if self._next is not None else 0
            query = msgspec.structs.replace(self._query, after=self._next, wait_ms=wait_ms, limit=self._limit)
            page = await self._stores.change.read(query)
            self._limit = min(self._limit + len(page.changes), self._query.limit)
            self.missed |= page.trimmed
            self._page = list(reversed(page.changes))
            self._next = page.next_cursor
        return self._page.pop()

    async def begin(self) -> Self:
        """Begin now, rather than with the first change that is asked for, and return this."""
        if self._next is None:
            page = await self._stores.change.read(msgspec.structs.replace(self._query, wait_ms=0))
            self._next = self.cursor = page.next_cursor
        return self
