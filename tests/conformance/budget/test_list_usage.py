"""budget.list_usage: who has spent from a budget."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import BudgetNotFound
from tests.conformance.budget.test_create import spending
from tests.conformance.world import World


async def test_by_execution_and_spender(world: World) -> None:
    """Ended leases, those who run, and reports without a lease add up to what is used."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    ended = await world.leased(policy=spending(10), creator="ann")
    runs = await world.leased(policy=spending(10), creator="ann", kind="other")
    await world.budget.spend(ended, usage={"tokens": 3})
    await world.execution.complete(ended)
    await world.budget.spend(runs, usage={"tokens": 4})
    await world.budget.report_usage(budget_id="b", usage={"tokens": 5}, spender="bob")

    async def spent(by: str) -> dict[str, tuple[int, int]]:
        page = await world.budget.list_usage(budget_id="b", by=by)
        return {
            each.name: (each.used.get("tokens", 0), each.reserved.get("tokens", 0)) for each in page.spent
        }

    assert await spent("spender") == {"ann": (7, 6), "bob": (5, 0)}
    assert await spent("kind") == {"k": (3, 0), "other": (4, 6), "": (5, 0)}
    assert await spent("execution") == {ended.execution_id: (3, 0), runs.execution_id: (4, 6), "": (5, 0)}
    await world.budget.reset(budget_id="b")
    assert await spent("spender") == {"ann": (0, 6)}


async def test_over_time(world: World) -> None:
    """What was spent in 60 slices of the time since the first entry; what runs spends now."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    first_ms = world.now_ms
    for after_ms, tokens in ((0, 1), (999, 2), (1, 3), (58_000, 4)):
        await world.advance(after_ms)
        await world.budget.report_usage(budget_id="b", usage={"tokens": tokens})
    await world.advance(999)
    page = await world.budget.list_usage(budget_id="b", by="time")
    assert [(int(each.name) - first_ms, each.used) for each in page.spent] == [
        (59_000, {"tokens": 4}),
        (1_000, {"tokens": 3}),
        (0, {"tokens": 3}),
    ]


async def test_a_bounded_ledger(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The latest entries are kept, and with them the names of their reports."""
    monkeypatch.setattr(limits, "LEDGER_PAGE", 2)
    monkeypatch.setattr(limits, "LEDGER_PAGES_KEPT", 2)
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    for number in range(5):
        await world.budget.report_usage(
            budget_id="b", usage={"tokens": 1}, spender=str(number), report_id=str(number)
        )
    page = await world.budget.list_usage(budget_id="b", by="spender")
    assert {each.name for each in page.spent} == {"2", "3", "4"}
    reply = await world.budget.report_usage(budget_id="b", usage={"tokens": 1}, report_id="2")
    assert reply.repeated
    await world.refused(BudgetNotFound, world.budget.list_usage(budget_id="c"))


async def test_a_lease_spends_in_two_periods(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    await world.budget.spend(lease, usage={"tokens": 3})
    await world.advance(1)
    await world.budget.reset(budget_id="b")
    await world.budget.spend(lease, usage={"tokens": 4})
    await world.execution.complete(lease)
    assert [each.used for each in (await world.budget.list_usage(budget_id="b", by="kind")).spent] == [
        {"tokens": 4}
    ]
