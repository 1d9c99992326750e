"""quota.describe: what is used, and who has the slots."""

from __future__ import annotations

import pytest

from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import QuotaNotFound
from flowfabric.contract.limit import KindQuota
from tests.conformance.world import World, payload, policy


async def test_who_has_the_slots(world: World) -> None:
    """The quota of a kind is there from its first execution on; of several values it shows all together."""
    await world.refused(QuotaNotFound, world.quota.describe(quota_id="kind:k"))
    limited = policy(quota=KindQuota(max_running=1, max_starts=9, per="who"))
    leases = [
        await world.leased(policy=limited, input=payload(f'{{"who":{who}}}')) for who in ('"a"', '"b"', "3")
    ]
    found = await world.quota.describe(quota_id="kind:k")
    assert (found.max_running, found.max_starts, found.per) == (1, 9, "who")
    assert (found.running, found.started) == (3, 3)
    assert {holder.execution_id for holder in found.holders} == {lease.execution_id for lease in leases}
    assert {holder.worker_instance for holder in found.holders} == {"w-1"}
    for lease in leases:
        await world.execution.complete(lease)
    found = await world.quota.describe(quota_id="kind:k")
    assert (found.running, found.started, found.holders) == (0, 3, ())
    world.clock.advance(61_000)
    assert (await world.quota.describe(quota_id="kind:k")).started == 0


@pytest.mark.parametrize("is_answered", [False, True])
async def test_a_slot_is_taken_for_as_long_as_the_lease_lasts(world: World, is_answered: bool) -> None:
    """A wait that is answered already ends neither."""
    lease = await world.leased(policy=policy(quota=KindQuota(max_running=1)))
    if is_answered:
        await world.signal.send(lease.execution_id, key="go")
    await world.suspension.suspend(lease, condition=Single(waitpoint="go"))
    assert await world.state(lease.execution_id) == ("active" if is_answered else "suspended")
    assert (await world.quota.describe(quota_id="kind:k")).running == is_answered
