"""quota.back_off: what one worker learns from a provider holds for all."""

from __future__ import annotations

import pytest

from flowfabric.contract.errors import LeaseExpired
from flowfabric.contract.limit import KindQuota
from tests.conformance.world import TTL_MS, World, policy


async def test_everybody_waits(world: World) -> None:
    """Nobody starts before the provider's time is over; a shorter one does not shorten it."""
    limited = policy(quota=KindQuota(max_running=9))
    lease = await world.leased(policy=limited)
    await world.create(policy=limited)
    told = await world.quota.back_off(lease, retry_after_ms=3_000)
    assert (told.quota_ids, told.until_ms) == (("kind:k",), world.now_ms + 3_000)
    await world.quota.back_off(lease, retry_after_ms=1_000)
    await world.execution.complete(lease)
    await world.advance(2_999)
    assert await world.claim() == ()
    await world.advance(1)
    await world.claim_one()


async def test_only_under_a_live_lease(world: World) -> None:
    """Who has lost the lease closes nothing."""
    lease = await world.leased(policy=policy(quota=KindQuota(max_running=9)))
    await world.advance(TTL_MS)
    with pytest.raises(LeaseExpired):
        await world.quota.back_off(lease, retry_after_ms=3_000)


@pytest.mark.parametrize("shared", ["lane:default", "namespace"])
async def test_the_limit_of_a_queue_or_namespace_stays_open(world: World, shared: str) -> None:
    await world.quota.create(quota_id=shared, max_running=9)
    await world.quota.back_off(
        await world.leased(policy=policy(quota=KindQuota(max_running=9))), retry_after_ms=3_000
    )
    other = await world.create(kind="other")
    assert (await world.claim_one()).execution_id == other
