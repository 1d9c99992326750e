"""budget.reserve: more is kept back for somebody who runs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flowfabric.contract.budget import HardBreach, UsageApplied
from flowfabric.contract.policies import FixedBackoff, RetryPolicy
from tests.conformance.budget.test_create import spending
from tests.conformance.world import World


async def test_more_and_less(world: World) -> None:
    """It is kept back whole or not at all, once for each name, and can be given back before the end."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    for repeated in (False, True):
        reply = await world.budget.reserve(lease, amounts={"tokens": 80}, report_id="r")
        assert reply == UsageApplied(repeated=repeated)
    assert isinstance(await world.budget.reserve(lease, amounts={"tokens": 11}), HardBreach)
    await world.budget.spend(lease, usage={"tokens": 50})
    await world.budget.reserve(lease, amounts={"tokens": 80}, give_back=True)
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved) == ({"tokens": 50}, {"tokens": 0})
    await world.execution.complete(lease)
    assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 0}


async def test_a_refused_reservation_counts_once(world: World) -> None:
    """The run goes on with room for it, and requests it again."""
    await world.budget.create(budget_id="b", hard={"tokens": 50})
    lease = await world.leased(policy=spending(10))
    assert isinstance(await world.budget.reserve(lease, amounts={"tokens": 80}), HardBreach)
    await world.execution.delay(lease, delay_until_ms=world.now_ms + 1_000)
    await world.budget.change(budget_id="b", hard={"tokens": 100})
    again = await world.claim_one()
    for tokens, reserved in ((50, 90), (40, 100)):
        assert await world.budget.reserve(again, amounts={"tokens": tokens}) == UsageApplied()
        assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": reserved}
    assert isinstance(await world.budget.reserve(again, amounts={"tokens": 1}), HardBreach)


@pytest.mark.parametrize("on_hard_limit", ["wait", "fail"])
@pytest.mark.parametrize(("uses", "rest"), [([60], 0), ([45], 15), ([45, 10], 5), ([30], 60), ([70], None)])
async def test_an_attempt_that_goes_on_needs_the_rest_of_its_estimate(
    world: World, on_hard_limit, uses, rest
) -> None:
    """It gets the whole while there is room, and needs it if it has spent more."""
    await world.budget.create(budget_id="b", hard={"tokens": 100}, on_hard_limit=on_hard_limit)
    leases = [await world.leased(policy=spending(60))]
    for tokens in uses:
        await world.budget.spend(leases[0], usage={"tokens": tokens})
        await world.execution.delay(leases[0], delay_until_ms=world.now_ms + 1_000)
        await world.advance(1_000)
        leases = await world.claim()
    reserved = (await world.budget.describe(budget_id="b")).reserved
    assert (len(leases), reserved) == (rest is not None, {"tokens": rest or 0})


async def test_a_retry_needs_its_whole_estimate(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 110})
    policy = replace(spending(60), retry_policy=RetryPolicy(max_retries=1, backoff=FixedBackoff(delay_ms=0)))
    lease = await world.leased(policy=policy)
    await world.budget.spend(lease, usage={"tokens": 50})
    await world.execution.fail(lease)
    lease = await world.claim_one()
    await world.budget.spend(lease, usage={"tokens": 10})
    await world.execution.delay(lease, delay_until_ms=world.now_ms + 1_000)
    await world.advance(1_000)
    await world.claim_one()
    assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 50}
