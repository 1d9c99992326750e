"""Following the cursors of operations that answer page by page."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, Protocol, TypeVar

import msgspec


class _Page(Protocol):
    @property
    def next_cursor(self) -> str | None: ...


Query = TypeVar("Query", bound=msgspec.Struct)
Page = TypeVar("Page", bound=_Page)
Item = TypeVar("Item")


async def pages(read: Callable[[Query], Awaitable[Page]], query: Query) -> AsyncGenerator[Page]:
    """Yield every page, from the query's cursor on."""
    while True:
        page = await read(query)
        yield page
        if page.next_cursor is None:
            return
        query = msgspec.structs.replace(query, cursor=page.next_cursor)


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
