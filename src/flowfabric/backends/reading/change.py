"""Waiting for changes. A store reads a bounded part of its feed at a time, and filters may leave nothing of it."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from flowfabric.contract.change import ChangePage
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.transient import TRANSIENT


async def wait_for_changes(
    read_page: Callable[[str], Awaitable[ChangePage]],
    wait_for: Callable[..., Awaitable[ChangePage]],
    cursor: str,
    wait_ms: int,
) -> ChangePage:
    """Read pages from a cursor on until one has news. Sleep only at the end of the feed: old entries wake no reader.

    If the store fails after some pages, return their cursor. Else a reader far behind would start over each time.
    """
    first, until = cursor, time.monotonic() + wait_ms / 1_000

    async def look() -> ChangePage:
        nonlocal cursor
        while True:
            page = await read_page(cursor)
            is_at_end, cursor = page.next_cursor == cursor, page.next_cursor
            if is_at_end or _has_news(page) or time.monotonic() >= until:
                return page

    try:
        return await wait_for(look, _has_news, wait_ms=wait_ms)
    except TRANSIENT:
        if cursor == first:
            raise
        return ChangePage(changes=(), next_cursor=cursor, trimmed=False)


def number_of(cursor: str | None) -> int | None:
    """Parse the cursor of an SQL store."""
    if cursor is None:
        return None
    if not (cursor.isascii() and cursor.isdigit()) or len(cursor) > 18:
        raise InvalidInput("cursor is not one that change.read returned", field="after")
    return int(cursor)


def _has_news(page: ChangePage) -> bool:
    return bool(page.changes) or page.trimmed
