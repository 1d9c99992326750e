"""At the level `replicated`, no change is acknowledged that the standby may lack."""

import asyncio

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.postgres import confirming
from flowfabric.contract import ids
from flowfabric.contract.change import ChangeRead
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.step import StepDone
from flowfabric.contract.stream import FrameInput
from tests.backends.postgres.work import opened, store_of
from tests.backends.working import claim, create, create_many
from tests.conformance.world import World, payload
from tests.postgres.servers import single_node
from tests.proxy import proxied, until

CHANGES = {
    "submit": lambda world, _, key: create(world.backend, execution_id=f"{{fp:0}}:{key}"),
    "keyed submit": lambda world, _, key: create(world.backend, idempotency_key=key),
    "claim": lambda world, _, key: claim(world.backend, claim_id=key),
    "step": lambda world, lease, _: world.step.store(
        lease, steps=(StepDone(name="s", payload=payload("1")),)
    ),
    "frame": lambda world, lease, _: world.stream.append(
        lease, frames=(FrameInput(sequence=1, payload=payload("1")),)
    ),
    "complete": lambda world, lease, _: world.execution.complete(lease),
    "cancel": lambda world, lease, _: world.execution.cancel(lease.execution_id, reason="no"),
    "batch": lambda world, _, key: create_many(
        world.backend, [ExecutionCreate(kind="k", idempotency_key=key)]
    ),
    "pause": lambda world, _, key: world.lane.set_state(lane=key, state="paused"),
}


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("primary") / "node") as node:
        yield node


def cancel_waits(node):
    return node.call("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")


async def name_standby(node, name):
    """No standby ever connects: with a name, commits wait for good."""
    node.call(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
    node.call("SELECT pg_reload_conf()")
    await until(lambda: node.setting("synchronous_standby_names") == name, "the setting is read")
    for _ in range(2):  # the checkpointer applies it, before its next checkpoint at the latest
        node.call("CHECKPOINT")


@pytest.mark.parametrize("name", CHANGES)
async def test_a_change_is_unknown_until_it_is_confirmed(primary, name):
    await name_standby(primary, "")
    async with opened(primary.url) as (store,):
        await store.change.read(ChangeRead())  # a feed takes transaction ids
        await create_many(store, [ExecutionCreate(kind="k")] * 2)
        (lease,), key = await claim(store), ids.mint_uuid()
    await name_standby(primary, "gone")
    async with opened(primary.url) as (store,):
        world = World(store, ManualClock())
        for _ in range(2):
            change = asyncio.ensure_future(CHANGES[name](world, lease, key))
            await until(lambda change=change: not cancel_waits(primary) and change.done(), "it ends")
            with pytest.raises(OutcomeUnknown, match="no standby has confirmed"):
                await change
        await world.execution.describe(lease.execution_id)
        await name_standby(primary, "")
        await CHANGES[name](world, lease, key)


async def test_a_change_that_writes_waits_once(primary, monkeypatch):
    await name_standby(primary, "")
    async with opened(primary.url) as (store,):
        await create_many(store, [ExecutionCreate(kind="k")] * 2 * len(CHANGES))
        leases = await claim(store, max_tasks=len(CHANGES))
        confirming.confirm_changes(store, store_of(store))
        monkeypatch.setattr(confirming, "RECENT_S", 600)
        monkeypatch.delattr(confirming, "CONFIRM")
        for change, lease in zip(CHANGES.values(), leases, strict=True):
            assert await change(World(store, ManualClock()), lease, ids.mint_uuid())


@pytest.fixture(scope="module")
def successor(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("successor") / "node") as node:
        yield node


@pytest.mark.parametrize("name", ["submit", "cancel", "batch"])
async def test_a_new_primary_confirms_nothing_of_the_former_one(primary, successor, name, monkeypatch):
    await name_standby(primary, "")
    async with (
        opened(successor.url),
        proxied(primary.port) as proxy,
        opened(primary.url.replace(f":{primary.port}/", f":{proxy.port}/")) as (store,),
    ):
        await create(store)
        inner, world, (lease,) = store_of(store), World(store, ManualClock()), await claim(store)
        key, hot = ids.mint_uuid(), inner.calls.hot

        def switch_to(node):
            proxy.target = node.port
            inner.pool.renew()

        async def switch_before_confirming(batch, *arguments):
            if batch is confirming.CONFIRM:
                switch_to(successor)
            return await hot(batch, *arguments)

        await CHANGES[name](world, lease, key)
        confirming.confirm_changes(store, inner)
        monkeypatch.setattr("flowfabric.backends.postgres.pool.RENEW_EVERY_S", 0)
        with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown, match=r"may lose it$"):
            patch.setattr(inner.calls, "hot", switch_before_confirming)
            patch.setattr(inner.pool.confirmations, "reach", lambda _: proxy.target == successor.port)
            await CHANGES[name](World(store, ManualClock()), lease, key)
        switch_to(primary)
        await create(store)  # a switch between two operations casts no doubt


async def test_a_probe_waits_also_with_the_functions_of_an_earlier_version(primary):
    await name_standby(primary, "")
    async with opened(f"{primary.url}?schema=earlier") as (store,):
        primary.call("DROP FUNCTION earlier.store_confirm")
        await name_standby(primary, "gone")
        probing = asyncio.ensure_future(store.timers.probe())
        await until(lambda: cancel_waits(primary), "it waits for the standby")
        await probing
        await name_standby(primary, "")
