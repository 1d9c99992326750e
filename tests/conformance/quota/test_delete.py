"""quota.delete: no quota of this name any more."""

from __future__ import annotations

import asyncio

from flowfabric.contract.errors import InvalidInput, QuotaNotFound
from flowfabric.contract.limit import KindQuota
from tests.conformance.world import World, payload, policy


async def test_work_that_names_it_waits(world: World) -> None:
    """It waits until there is one again, which knows nothing of the former one; what runs goes on."""
    await world.quota.create(quota_id="q", max_running=1)
    await world.quota.create(quota_id="r", max_running=5)
    both = policy(quota_ids=("q", "r"))
    lease = await world.leased(policy=both)
    waits = await world.create(policy=both)
    assert (await world.quota.delete(quota_id="q")).existed
    assert not (await world.quota.delete(quota_id="q")).existed
    await world.refused(QuotaNotFound, world.quota.describe(quota_id="q"))
    assert await world.claim() == ()
    found = (await world.describe(waits)).waiting
    assert found is not None and found.reason == "limit_missing"
    await world.quota.create(quota_id="q", max_running=1)
    await world.claim_one()
    await world.execution.complete(lease)
    assert [each.running for each in (await world.quota.list()).quotas] == [1, 1]


async def test_a_line_rests_while_its_quota_is_gone(world: World) -> None:
    """Runs that are called in vain are not called again, until the quota is back."""
    await world.quota.create(quota_id="q", max_running=1)
    waiting = [await world.create() for _ in range(3)]
    await world.publish(policy(quota_ids=("q",)))  # they have no gate for it
    await world.quota.delete(quota_id="q")
    await world.advance(2_000)
    for _ in range(5):
        assert await world.claim() == ()
    await world.quota.create(quota_id="q", max_running=9)
    leases = await world.claim(max_tasks=9)
    assert {lease.execution_id for lease in leases} == set(waiting)
    assert max(lease.lease_epoch for lease in leases) <= 3


async def test_that_of_a_task_comes_back(world: World) -> None:
    """The next run of a task makes its quota again, as the task has it."""
    per_tenant = policy(quota=KindQuota(max_running=1, per="tenant"))
    lease = await world.leased(policy=per_tenant, input=payload('{"tenant":"a"}'))
    await world.quota.change(quota_id="kind:k", max_running=7)
    await world.quota.delete(quota_id="kind:k")
    await world.execution.complete(lease)
    await world.leased(policy=per_tenant, input=payload('{"tenant":"a"}'))
    found = await world.quota.describe(quota_id="kind:k")
    assert (found.max_running, found.running) == (1, 1)


async def test_who_waits_behind_that_of_a_task(world: World) -> None:
    """Work that waits when the quota of its task is removed goes on, and makes it again."""
    for own in (policy(quota=KindQuota(max_running=1)), policy(quota=KindQuota(max_running=1, per="tenant"))):
        for _ in range(3):
            await world.create(policy=own, input=payload('{"tenant":"a"}'))
        running = [await world.claim_one()]
        assert await world.claim() == ()
        await world.quota.delete(quota_id="kind:k")
        running.append(await world.claim_one())
        assert await world.claim() == ()
        for lease in running:
            await world.execution.complete(lease)
        await world.execution.complete(await world.claim_one())


async def test_a_lane_is_free_again(world: World) -> None:
    """Who waits for work of a lane gets it when the lane has no limit any more."""
    await world.quota.create(quota_id="lane:default", max_running=0)
    execution_id = await world.create()
    waiting = asyncio.create_task(world.claim(wait_ms=20_000))
    await asyncio.sleep(0.05)  # sleeps: the claim is to wait before the limit is gone
    assert not waiting.done()
    await world.quota.delete(quota_id="lane:default")
    (lease,) = await waiting
    assert lease.execution_id == execution_id


async def test_refusals(world: World) -> None:
    """A malformed name is refused; one that never was is gone already."""
    await world.refused(InvalidInput, world.quota.delete(quota_id="a b"))
    assert not (await world.quota.delete(quota_id="q")).existed
