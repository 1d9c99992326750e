"""`flow.find_id`: an idempotency key stands for one workflow at a time."""

from __future__ import annotations

from flowfabric.backends import flow_keys
from flowfabric.contract.errors import IdempotencyConflict, InvalidInput
from tests.conformance.flow.building import member
from tests.conformance.world import World, policy

DAY_MS = 86_400_000


async def find(world: World, **fields):
    return (await world.flow.find_id(idempotency_key="k", **fields)).flow_id


async def create(world: World, flow_id, **fields):
    kept = policy(retention_ms=9 * DAY_MS)
    await world.flow.create(flow_id=flow_id, flow_kind="f", members=(member("a"),), policy=kept, **fields)
    return flow_id


async def test_a_key_counts_for_a_day_and_until_the_end(world: World) -> None:
    first = await create(world, await find(world))
    await world.advance(DAY_MS)
    assert await find(world) == first != await find(world, namespace="other")
    await world.flow.cancel(flow_id=first)
    second = await create(world, await find(world))
    await world.flow.cancel(flow_id=second)
    await world.advance(DAY_MS - 1)
    assert await find(world) == second != first
    await world.advance(1)
    assert await find(world) not in (first, second)
    await world.refused(InvalidInput, world.flow.find_id(idempotency_key=""))


async def test_a_key_without_a_free_id_is_refused(world: World, monkeypatch) -> None:
    """An old workflow in its stead would drop the new one silently."""
    monkeypatch.setattr(flow_keys, "RUNS_OF_A_KEY", 2)
    first = await find(world)
    for _ in range(2):
        await world.flow.cancel(flow_id=await create(world, await find(world)))
        await world.advance(DAY_MS)
    await world.refused(IdempotencyConflict, find(world))
    await world.advance(7 * DAY_MS)
    assert await find(world) == first


async def test_the_id_of_an_earlier_client_counts_for_its_tenant_alone(world: World) -> None:
    former = await create(world, await find(world), namespace="acme")
    found = [
        await find(world, namespace=name, former_namespace="default") for name in ("acme", "other", "default")
    ]
    assert found[0] == former and len({*found}) == 3


async def test_a_workflow_that_has_run_out_of_time_keeps_its_key(world: World) -> None:
    first = await create(world, await find(world))
    await world.execution.set_deadline(first, deadline_at_ms=world.now_ms + 1)
    await world.advance(1)
    assert (await world.flow.describe(flow_id=first)).has_expired and await find(world) == first
