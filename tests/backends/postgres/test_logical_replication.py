"""Logical replication copies tables that have a key, and no sequence."""

import asyncio

import asyncpg
import pytest

import flowfabric
from flowfabric.contract.change import ChangeRead
from tests.backends.postgres.test_changes import lines
from tests.backends.postgres.work import opened
from tests.backends.working import claim, create


def set_sequences_back(node, *, is_used):
    node.call(
        "SELECT setval(oid, 1, %s) FROM pg_class WHERE relnamespace = 'ff'::regnamespace AND relkind = 'S'",
        is_used,
    )


@pytest.mark.usefixtures("pair")
async def test_every_table_can_be_published(node):
    assert not node.call(
        "SELECT relname FROM pg_class c WHERE relnamespace = 'ff'::regnamespace AND relkind = 'r' "
        "AND relname <> 'manual_clock' "
        "AND (relpersistence <> 'p' OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))"
    )


@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize("kind", ["old", "new"])
async def test_processes_go_on_without_the_sequences(node, kind, is_used):
    async with opened(node.url, 4) as stores:
        first = stores[0]
        made = [await create(first, kind=f"old{number}") for number in range(4)]
        after = (await first.change.read(ChangeRead())).next_cursor
        set_sequences_back(node, is_used=is_used)
        later = await asyncio.gather(*(create(each, kind=f"{kind}{at}") for at, each in enumerate(stores)))
        page = await first.change.read(ChangeRead(after=after, wait_ms=10_000))
        assert {each.execution_id for each in page.changes} == {*later}
        assert {each.execution_id for each in await claim(first, max_tasks=10)} == {*made, *later}
        assert not (await first.maintenance.fsck()).findings


async def test_a_serializable_enqueue_is_stored_or_refused(node):
    async with opened(node.url) as (store,), lines(node.url) as (line, _):
        made = [await create(store) for _ in range(3)]
        set_sequences_back(node, is_used=True)
        with pytest.raises(asyncpg.UniqueViolationError):
            async with line.transaction(isolation="serializable"):
                await flowfabric.enqueue(line, "new")
        set_sequences_back(node, is_used=False)
        async with line.transaction(isolation="serializable"):
            made.append((await flowfabric.enqueue(line, "new")).id)
        assert {each.execution_id for each in await claim(store, max_tasks=10)} == {*made}


async def test_plain_serializable_enqueues_do_not_conflict(node):
    async with opened(node.url) as (store,), lines(node.url) as (one, other):
        await create(store)
        async with one.transaction(isolation="serializable"), other.transaction(isolation="serializable"):
            for line in (one, other, one):
                await flowfabric.enqueue(line, "k")
        assert node.one("SELECT count(*) FROM ff.execution") == 4
