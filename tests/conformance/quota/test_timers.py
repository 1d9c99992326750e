"""Lines whose room comes with time go on when their first run has gone."""

from __future__ import annotations

import pytest

from flowfabric.contract.limit import KindQuota
from flowfabric.contract.limits import HOLDERS_CHECKED_WITHIN_MS
from flowfabric.rules.limit_lines import CHECKED_AFTER_MS
from tests.conformance.world import World, payload, policy

WINDOW_MS = 6_400
LIMITS = {
    "rate of runs": policy(quota=KindQuota(max_starts=1, window_ms=WINDOW_MS, counts_runs=True)),
    "rate for each value": policy(quota=KindQuota(max_starts=1, window_ms=WINDOW_MS, per="tenant")),
    "budget that resets": policy(budget_ids=("b",), estimate={"tokens": 9}),
}


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("cancelled", [1, 2])
async def test_the_first_in_line_is_cancelled(world: World, limit: str, cancelled: int) -> None:
    """The next run starts seconds after there is room, long before its own delay ends."""
    await world.budget.create(budget_id="b", hard={"tokens": 9}, reset_interval_ms=WINDOW_MS)
    fields = {"policy": LIMITS[limit], "input": payload('{"tenant":"a"}')}
    lease = await world.leased(**fields)
    await world.budget.spend(lease, usage={"tokens": 9})
    await world.execution.complete(lease)
    waiting: list[str] = []
    for _ in range(cancelled + 1):
        waiting.append(await world.create(**fields))
        assert await world.claim() == ()
    for each in waiting[:-1]:
        await world.execution.cancel(each, source="operator_override")
    await world.advance(WINDOW_MS + CHECKED_AFTER_MS + HOLDERS_CHECKED_WITHIN_MS + 1_000)
    assert (await world.claim_one()).execution_id == waiting[-1]
