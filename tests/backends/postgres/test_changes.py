"""The feed of changes: transactions commit in another order than they begin, and only so much is kept."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg
import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract import limits
from flowfabric.contract.change import ChangeRead
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import Kind, Lane
from tests.backends.postgres.work import opened
from tests.backends.working import create, create_many
from tests.postgres.servers import Node


@asynccontextmanager
async def lines(url: str) -> AsyncIterator[list[Any]]:
    """Open two connections of an application."""
    found = [await asyncpg.connect(url) for _ in range(2)]
    try:
        yield found
    finally:
        for connection in found:
            await connection.close()


ONE = [ExecutionCreate(kind=Kind("k"), lane=Lane("slow"))]


@pytest.mark.parametrize("isolation", ["read_committed", "repeatable_read"])
async def test_a_change_that_is_committed_late_is_not_skipped(place: str, isolation: str) -> None:
    """What comes after the change of an open transaction waits for its end, however the others see the store."""
    async with opened(place) as (store,):
        after = (await store.change.read(ChangeRead())).next_cursor
        async with lines(place) as (quick, slow):
            async with quick.transaction(isolation=isolation):
                # It sees from now on what there is before the other one has begun.
                await quick.fetch("SELECT FROM ff.store")
                rival = slow.transaction()
                await rival.start()
                first = (await backends.inside(slow).create_many(ONE))[0]
                second = (await backends.inside(quick).create_many(ONE))[0]
            page = await store.change.read(ChangeRead(after=after))
            assert (page.changes, page.next_cursor) == ((), after)
            await rival.commit()
        page = await store.change.read(ChangeRead(after=after, wait_ms=10_000))
        assert [change.execution_id for change in page.changes] == [first.execution_id, second.execution_id]


async def test_only_the_latest_changes_are_kept(
    still_node: Node, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who reads on from further back is told that something is missing; when nobody reads nothing is left."""
    monkeypatch.setattr(limits, "CHANGES_KEPT", 5)
    async with opened(still_node.url, clock=clock) as (store,):
        after = (await store.change.read(ChangeRead())).next_cursor
        created = await create_many(store, [ExecutionCreate(kind=Kind("k"))] * 12)
        await store.timers.sweep()
        page = await store.change.read(ChangeRead(after=after))
        assert page.trimmed
        assert [change.execution_id for change in page.changes] == created[-5:]
        clock.advance(limits.CHANGES_KEPT_MS + 1)
        await create(store)
        for _ in range(2):
            await store.timers.sweep()
        assert still_node.call("SELECT (SELECT count(*) FROM ff.change), (SELECT count(*) FROM ff.feed)") == [
            (0, 0)
        ]


@pytest.mark.parametrize("is_feed_lost", [False, True])
@pytest.mark.parametrize("later", [1, 6])
async def test_a_server_that_comes_back_with_older_data(
    still_node: Node, clock: ManualClock, later: int, is_feed_lost: bool
) -> None:
    """A reader gets `trimmed` once and then misses nothing, whether fewer or more changes have come than were lost."""
    async with opened(still_node.url, clock=clock) as (store,):
        after = (await store.change.read(ChangeRead())).next_cursor
        await create_many(store, ONE * 3)
        after, kept = (await store.change.read(ChangeRead(after=after))).next_cursor, int(after)
        still_node.call("DELETE FROM ff.change" + "; DELETE FROM ff.feed" * is_feed_lost)
        still_node.call("SELECT setval('ff.change_number', %s)", kept)
        clock.advance(200)
        new = await create_many(store, ONE * later)
        page = await store.change.read(ChangeRead(after=after))
        assert page.trimmed
        assert [change.execution_id for change in page.changes] == ([] if is_feed_lost else new)
        last = await create(store)
        page = await store.change.read(ChangeRead(after=page.next_cursor, wait_ms=10_000))
        assert ([change.execution_id for change in page.changes], page.trimmed) == ([last], False)
