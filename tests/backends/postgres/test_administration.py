"""A store after logical replication, which copies no sequence, after a rename, and without triggers."""

import asyncio

import asyncpg
import pytest

import flowfabric
from flowfabric.contract.change import ChangeRead
from flowfabric.contract.errors import Unavailable
from tests.backends.postgres.test_changes import lines
from tests.backends.postgres.work import opened
from tests.backends.working import claim, create
from tests.postgres import session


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


async def test_no_change_is_missed_while_another_transaction_moves_the_feed(node):
    async with opened(node.url) as (store,), lines(node.url) as (line, _):
        after = (await store.change.read(ChangeRead())).next_cursor
        await line.execute("SELECT pg_advisory_lock(hashtext('ff.change_number'), 0)")
        for _ in range(2):  # without and with earlier changes
            set_sequences_back(node, is_used=False)
            made = await create(store)
            page = await store.change.read(ChangeRead(after=after, wait_ms=10_000))
            assert [each.execution_id for each in page.changes] == [made]
            after = page.next_cursor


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


@pytest.mark.parametrize(("former", "name"), [("ff", "old"), ("staff", "ff")])
async def test_a_renamed_store_leaves_its_successor_alone(former, name):
    with session.own_database() as url:
        async with opened(f"{url}?schema={former}") as (store,):
            made = {await create(store)}
        async with lines(url) as (line, _):
            await line.execute(f"ALTER SCHEMA {former} RENAME TO {name}")
        async with (
            opened(f"{url}?schema={former}") as (successor,),
            opened(f"{url}?schema={name}") as (store,),
        ):
            made.add(await create(store))
            assert not await claim(successor)
            assert {each.execution_id for each in await claim(store, max_tasks=10)} == made


@pytest.mark.parametrize(
    "statement",
    [
        "SET session_replication_role = replica",
        "ALTER TABLE ff.route DISABLE TRIGGER ALL",
        "DROP TRIGGER route_settled ON ff.route",
    ],
)
async def test_runs_are_claimed_without_triggers(statement):
    with session.own_database() as url:
        async with opened(url) as (store,), lines(url) as (line, _):
            made = {await create(store)}
            await line.execute(statement)
            async with line.transaction():
                made.add((await flowfabric.enqueue(line, "new")).id)
            assert {each.execution_id for each in await claim(store, max_tasks=10)} == made


async def test_fsck_names_the_repair_of_a_route_without_revision(node):
    async with opened(node.url) as (store,):
        made = await create(store)
        node.call("UPDATE ff.route SET revision = NULL")
        (finding,) = (await store.maintenance.fsck()).findings
        node.call(finding.message.partition(" run ")[2])
        assert [each.execution_id for each in await claim(store)] == [made]


@pytest.mark.parametrize("keyword", ["default", "loop"])
async def test_a_keyword_is_no_schema(keyword):
    with session.own_database() as url, pytest.raises(flowfabric.Misuse, match=f"{keyword} is a keyword"):
        await flowfabric.connect(f"{url}?schema={keyword}")


async def test_a_probe_waits_for_every_table_of_runs(node, pair):
    async with lines(node.url) as (line, _), line.transaction():
        await line.execute("SELECT ff.store_confirm('{t}')")
        assert not await line.fetch(
            "SELECT c.relname FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = 'seq' "
            "WHERE c.relnamespace = 'ff'::regnamespace AND c.relkind = 'r' AND NOT EXISTS ("
            "SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = c.oid AND mode = 'RowExclusiveLock')"
        )


async def test_a_schema_that_is_gone_is_an_outage():
    with session.own_database() as url:
        async with opened(url) as (store,), lines(url) as (line, _):
            await create(store)
            await line.execute("ALTER SCHEMA ff RENAME TO aside")
            with pytest.raises(Unavailable, match="renamed or dropped"):
                await create(store)
            await line.execute("ALTER SCHEMA aside RENAME TO ff")
            assert len(await claim(store, max_tasks=10)) == 1
