"""Runs that wait in the lines of several limits, and need all of them."""

from __future__ import annotations

import pytest

from flowfabric.contract.lease import Lease
from tests.conformance.world import World, policy

RUNS_EACH = 2


@pytest.mark.parametrize(("names", "queues"), [("ab", 1), ("ab", 4), ("abc", 6)])
async def test_called_runs_start(world: World, names: str, queues: int) -> None:
    """Runs that are called for one limit each do not keep each other out, also if different workers claim them."""
    lanes = [f"queue-{number}" for number in range(queues)]

    async def claim_each() -> list[Lease]:
        return [lease for lane in lanes for lease in await world.claim(lanes=(lane,))]

    for name in names:
        await world.quota.create(quota_id=name, max_running=1)
    lease = await world.leased(policy=policy(quota_ids=tuple(names)))
    # A run joins the line of the first limit that it names.
    orders = [tuple(names[at:] + names[:at]) for at in range(len(names))] * RUNS_EACH
    waiting = {
        await world.create(lane=lanes[at % queues], policy=policy(quota_ids=order))
        for at, order in enumerate(orders)
    }
    assert await claim_each() == []
    while waiting:
        await world.execution.complete(lease)
        (lease,) = await claim_each()
        waiting.remove(lease.execution_id)
