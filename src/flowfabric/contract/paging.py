"""Following the cursors of operations that answer page by page."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final, Protocol, TypeVar

import msgspec


class _Page(Protocol):
    @property
    def next_cursor(self) -> str | None: ...


Query = TypeVar("Query", bound=msgspec.Struct)
Page = TypeVar("Page", bound=_Page)
Item = TypeVar("Item")


def pages(read: Callable[[Query], Awaitable[Page]], query: Query) -> AsyncIterator[Page]:
    """Iterate over every page, from the query's cursor on."""
    return _Pages(read, query)


class _Pages(AsyncIterator[Page]):
    """No generator: a caller may stop early without closing it."""

    def __init__(self, read: Callable[[Any], Awaitable[Page]], query: msgspec.Struct) -> None:
        self._read: Final = read
        self._query: msgspec.Struct | None = query

    async def __anext__(self) -> Page:
        if self._query is None:
            raise StopAsyncIteration
        page = await self._read(self._query)
        cursor = page.next_cursor
        self._query = None if cursor is None else msgspec.structs.replace(self._query, cursor=cursor)
        return page


async def read_up_to(
    count: int,
    read: Callable[[Query], Awaitable[Page]],
    query: Query,
    items: Callable[[Page], Iterable[Item]],
) -> tuple[list[Item], str | None]:
    """Return at most `count` items and the cursor after them. The query's `limit` bounds each page."""
    first: Any = query
    found: list[Item] = []
    cursor: str | None = first.cursor
    while len(found) < count:
        limit = min(first.limit, count - len(found))
        page = await read(msgspec.structs.replace(query, cursor=cursor, limit=limit))
        found += items(page)
        cursor = page.next_cursor
        if cursor is None:
            break
    return found, cursor
