"""Plans of statements: a burst of runs leaves none that reads whole tables, and frequent ones are not made anew."""

from __future__ import annotations

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import Kind
from tests.backends.working import create_many
from tests.conformance.world import World, frame, payload, policy, retrying
from tests.postgres import session
from tests.postgres.servers import eventually

BURST = 4_000
CUSTOM_PLANS = 5
"""Postgres plans the first executions of a statement one by one."""
NO_AUTOVACUUM = """
DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'ff' LOOP
        EXECUTE 'ALTER TABLE ff.' || quote_ident(name) || ' SET (autovacuum_enabled = off)';
    END LOOP;
END $$
"""


async def work(world: World) -> None:
    """Take runs from their submit to their removal, often enough for plans that are kept."""
    for _ in range(CUSTOM_PLANS + 2):
        after = (await world.change.read()).next_cursor
        lease = await world.leased(priority=9, policy=retrying(delay_ms=0, retention_ms=0), tags={"a.b": "c"})
        await world.stream.append(lease, frames=(frame(1),))
        await world.execution.fail(lease, failure_class="transient")
        await world.advance(1)
        await world.execution.complete(await world.claim_one(), result=payload("1"))
        await world.completed(priority=9, policy=policy())
        await world.change.read(after=after)
        await world.advance(1)


async def test_a_burst_on_a_small_store(clock: ManualClock) -> None:
    node = session.shared_node()
    with session.own_database() as url:
        database = url.rpartition("/")[2]
        backend = await backends.connect(f"{url}?pool_size=1", clock=clock)
        try:
            world = World(backend, clock)
            await work(world)
            node.call("VACUUM ANALYZE", database=database)
            await work(world)
            for _ in range(BURST // 1_000):
                await create_many(backend, [ExecutionCreate(kind=Kind("k"))] * 1_000)
            await work(world)
        finally:
            await backend.close()
        eventually(lambda: not node.backends(database), "the sessions have reported their counts")
        reads = node.call("SELECT indexrelname, idx_tup_read FROM pg_stat_user_indexes", database=database)
    assert {name: count for name, count in reads if count > 5 * BURST} == {}


async def test_frequent_statements_are_planned_once_on_a_large_store(clock: ManualClock) -> None:
    with session.own_database() as url:
        backend = await backends.connect(f"{url}?pool_size=1", clock=clock)
        try:
            session.shared_node().call(NO_AUTOVACUUM, database=url.rpartition("/")[2])
            for _ in range(BURST // 1_000):
                await create_many(backend, [ExecutionCreate(kind=Kind("k"))] * 1_000)
            await work(World(backend, clock))
            query = "SELECT statement FROM pg_prepared_statements WHERE custom_plans > $1"
            rows = await backend._store.calls.rows(query, CUSTOM_PLANS)
        finally:
            await backend.close()
    assert [row["statement"] for row in rows] == []
