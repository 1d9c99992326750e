"""budget.change: somebody raises a limit, and what waits goes on."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import BudgetNotFound, InvalidInput
from tests.conformance.budget.test_create import spending
from tests.conformance.world import World


async def test_raised_and_lowered(world: World) -> None:
    """Raising lets as many start as there is room for then; below what is used nobody starts."""
    await world.budget.create(budget_id="b", hard={"tokens": 10, "calls": 99}, soft={"tokens": 5})
    for _ in range(5):
        await world.create(policy=spending(10))
    lease = await world.claim_one()
    assert await world.claim() == ()
    changed = await world.budget.change(budget_id="b", hard={"tokens": 30})
    assert (changed.hard, changed.soft) == ({"tokens": 30, "calls": 99}, {"tokens": 5})
    assert len(await world.claim(max_tasks=9)) == 2
    await world.budget.spend(lease, usage={"tokens": 10})
    await world.execution.complete(lease)
    await world.budget.change(budget_id="b", hard={"tokens": 5})
    assert await world.claim() == ()


async def test_refusals(world: World) -> None:
    """There is something to change, and a budget never has more dimensions than it may have at first."""
    many = {f"d{number}": 1 for number in range(limits.DIMENSIONS_MAX)}
    await world.budget.create(budget_id="b", hard=many)
    await world.refused(InvalidInput, world.budget.change(budget_id="b"))
    await world.refused(InvalidInput, world.budget.change(budget_id="b", hard={"one more": 1}))
    await world.refused(InvalidInput, world.budget.change(budget_id="b", hard={"more": 1}))
    assert len((await world.budget.change(budget_id="b", hard={"d0": 2})).hard) == limits.DIMENSIONS_MAX


async def test_unknown(world: World) -> None:
    """Only what exists can be changed."""
    await world.refused(BudgetNotFound, world.budget.change(budget_id="b", hard={"tokens": 1}))


async def test_a_longer_period_brings_no_usage_back(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 10}, reset_interval_ms=60_000)
    await world.budget.report_usage(budget_id="b", usage={"tokens": 10})
    await world.advance(90_000)
    await world.budget.change(budget_id="b", reset_interval_ms=600_000)
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 0}


@pytest.mark.parametrize(("before", "used"), [({"resets": "@daily"}, 7), ({"resets": "@yearly"}, 0), ({}, 0)])
async def test_a_daily_reset_ends_a_period_from_before_today(
    world: World, before: dict[str, str], used: int
) -> None:
    """The reply shows that. The same reset again, as at each start of a program, changes nothing."""
    day_ms = 86_400_000
    await world.budget.create(budget_id="b", hard={"tokens": 10}, **before)
    await world.advance(day_ms - world.now_ms % day_ms + 1_000)
    await world.budget.report_usage(budget_id="b", usage={"tokens": 7})
    assert (await world.budget.change(budget_id="b", resets="@daily")).used == {"tokens": used}
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": used}
    await world.advance(day_ms - 1_000)
    assert not any((await world.budget.describe(budget_id="b")).used.values())
