"""Runs that wait in the lines of several limits, and need all of them."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.lease import Lease
from tests.conformance.world import World, policy

RUNS_EACH = 2


@pytest.mark.parametrize("why", ["no worker", "paused", "busy"])
async def test_a_slot_is_kept_only_for_a_run_that_can_use_it(world: World, why: str) -> None:
    """If the next run in line cannot be claimed, the one after it gets the slot first."""
    await world.quota.create(quota_id="a", max_running=1)
    limited = policy(quota_ids=("a",))
    lease = await world.leased(policy=limited)
    waiting = {}
    for lane in ("unserved", "default"):
        waiting[lane] = await world.create(lane=lane, policy=limited)
        assert not await world.claim(lanes=(lane,))
    if why == "paused":
        await world.lane.set_state(lane="unserved", state="paused")
    elif why == "busy":
        await world.worker.register(
            worker_id="b", worker_instance="b", lanes=("unserved",), liveness_ttl_ms=2 * limits.SLOT_KEPT_MS
        )
    await world.execution.complete(lease)
    await world.quota.describe(quota_id="a")  # waits for the release
    await world.advance(limits.SLOT_KEPT_MS - limits.HOLDERS_CHECKED_WITHIN_MS)
    assert not await world.claim()
    await world.advance(limits.HOLDERS_CHECKED_WITHIN_MS)
    await world.lane.set_state(lane="unserved", state="active")
    for lane in ("unserved", "default") if why == "busy" else ("default", "unserved"):
        lease = await world.claim_one(lanes=(lane,), wait_ms=5_000)
        assert lease.execution_id == waiting[lane]
        await world.execution.complete(lease)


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
