"""Budgets that each value of an argument has for itself, and that are reset by the clock of a time zone."""

from __future__ import annotations

from datetime import datetime
from zoneinfo import ZoneInfo

from flowfabric.contract import limits
from flowfabric.contract.budget import UsageApplied
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.states import PublicState
from tests.conformance.budget.test_create import spending
from tests.conformance.world import World, payload


async def test_each_value_by_itself(world: World) -> None:
    """One tenant that has spent its share waits, others go on, and each can be reset alone."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, per="tenant")
    for name in "aab":
        await world.create(policy=spending(0), input=payload(f'{{"tenant":"{name}"}}'))
        world.clock.advance(1_000)
    first = await world.claim_one()
    await world.budget.spend(first, usage={"tokens": 12})
    await world.execution.complete(first)
    other = await world.claim_one()
    assert other.input == payload('{"tenant":"b"}')
    assert await world.budget.spend(other, usage={"tokens": 3}) == UsageApplied()
    spent = (await world.budget.list_usage(budget_id="b", by="value")).spent
    assert [(each.name, each.used) for each in spent] == [("a", {"tokens": 12}), ("b", {"tokens": 3})]
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 15}
    assert await world.claim() == ()
    await world.refused(InvalidInput, world.budget.report_usage(budget_id="b", usage={"tokens": 1}))
    await world.budget.reset(budget_id="b", value="a")
    assert (await world.claim_one()).input == payload('{"tenant":"a"}')
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 3}


async def test_all_who_wait_are_called(world: World) -> None:
    """When a budget is raised, everybody goes on who waits in line for one of its values, however many there are."""
    tenants = 2 * limits.CALLED_AT_ONCE_MAX + 1
    await world.budget.create(budget_id="b", hard={"tokens": 0}, per="tenant")
    for number in range(tenants):
        await world.create(policy=spending(0), input=payload(f'{{"tenant":"{number}"}}'))
    while await world.listed(state=PublicState.WAITING):
        assert await world.claim(max_tasks=256) == ()
    await world.budget.change(budget_id="b", hard={"tokens": 10})
    found = 0
    while leases := await world.claim(max_tasks=256):
        found += len(leases)
    assert found == tenants


async def test_reset_at_midnight(world: World) -> None:
    """Usage is forgotten when the day ends where the budget's clock is, also for work that waits."""
    await world.budget.create(budget_id="b", hard={"tokens": 5}, resets="@daily", timezone="Asia/Kolkata")
    at_ms = (await world.budget.describe(budget_id="b")).next_reset_at_ms
    midnight = datetime.fromtimestamp(at_ms / 1_000, ZoneInfo("Asia/Kolkata"))
    assert (midnight.hour, midnight.minute, midnight.second) == (0, 0, 0)
    assert 0 < at_ms - world.now_ms <= 86_400_000
    await world.budget.report_usage(budget_id="b", usage={"tokens": 5})
    await world.create(policy=spending(1))
    assert await world.claim() == ()
    await world.advance(at_ms - world.now_ms - 1)
    assert await world.claim() == ()
    await world.advance(1)
    await world.claim_one()
    for wrong in (
        {"resets": "@noon"},
        {"resets": "1d", "timezone": "Asia/Kolkata"},
        {"timezone": "Asia/Kolkata"},
    ):
        await world.refused(InvalidInput, world.budget.create(budget_id="c", hard={"t": 1}, **wrong))
    await world.refused(InvalidInput, world.budget.create(budget_id="c", hard={"t": "1"}))


async def test_who_spent_in_this_period(world: World) -> None:
    """Lists of a budget that counts by an argument leave out what was spent before its reset, and say when it was."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, per="tenant", reset_interval_ms=60_000)
    await world.budget.report_usage(budget_id="b", usage={"tokens": 1}, value="a", spender="ann")
    await world.advance(61_000)
    await world.budget.report_usage(budget_id="b", usage={"tokens": 2}, value="a", spender="bob")
    for by, name in (("spender", "bob"), ("value", "a")):
        (spent,) = (await world.budget.list_usage(budget_id="b", by=by)).spent
        assert (spent.name, spent.used, spent.last_at_ms) == (name, {"tokens": 2}, world.now_ms)


async def test_the_last_breach_is_that_of_any_value(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 10}, per="tenant")
    await world.budget.report_usage(budget_id="b", usage={"tokens": 11}, value="acme")
    found = await world.budget.describe(budget_id="b")
    assert (found.last_breach_dimension, found.last_breach_at_ms) == ("tokens", world.now_ms)
