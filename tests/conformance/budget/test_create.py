"""budget.create: an estimate is kept back before anything starts."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric.contract.budget import BudgetCreated, BudgetExists
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.states import FailureClass, PublicState
from tests.conformance.quota.killing import Process
from tests.conformance.quota.test_faults import claiming
from tests.conformance.world import World, policy


def spending(tokens: int, *budgets: str) -> Any:
    """Make a policy of work that spends from budgets."""
    return policy(budget_ids=budgets or ("b",), estimate={"tokens": tokens})


async def test_a_wave_does_not_overshoot(world: World) -> None:
    """Many claims at once start as much as the budget has room for, by their estimates."""
    assert isinstance(await world.budget.create(budget_id="b", hard={"tokens": 1_000}), BudgetCreated)
    for _ in range(20):
        await world.create(policy=spending(300))
    waves = await asyncio.gather(*(world.claim(f"w{number}", max_tasks=3) for number in range(6)))
    assert sum(map(len, waves)) == 3
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved) == ({"tokens": 0}, {"tokens": 900})


async def test_what_needs_too_much_holds_up_nobody(world: World) -> None:
    """Work that needs less than is left starts, whatever waits before it for more, now or for ever."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    created: list[str] = []
    for tokens in (60, 60, 900, 30, 9):
        created.append(await world.create(policy=spending(tokens)))
        world.clock.advance(1)
    found: list[str] = []
    for _ in range(4):
        found += [lease.execution_id for lease in await world.claim(max_tasks=9)]
    assert set(found) == {created[0], *created[3:]}


async def test_unknown_budgets_hold_work_back(world: World) -> None:
    """Work that names a budget which nobody has defined waits until somebody does."""
    await world.create(policy=spending(1, "b", "c"))
    await world.budget.create(budget_id="b", hard={"tokens": 9})
    assert await world.claim() == ()
    await world.budget.create(budget_id="c", hard={"tokens": 9})
    await world.claim_one()


async def test_nothing_is_nothing(world: World) -> None:
    """Zero is a limit, and what a budget does not name is none."""
    await world.budget.create(budget_id="b", hard={"tokens": 0})
    await world.create(policy=spending(0))
    assert await world.claim() == ()
    await world.budget.change(budget_id="b", hard={"tokens": 1})
    lease = await world.claim_one()
    await world.budget.spend(lease, usage={"tokens": 1, "calls": 99})
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 1}


async def test_the_same_name_again(world: World) -> None:
    """A budget that exists stays as it is."""
    await world.budget.create(budget_id="b", hard={"tokens": 5})
    assert isinstance(await world.budget.create(budget_id="b", hard={"tokens": 6}), BudgetExists)
    assert (await world.budget.describe(budget_id="b")).hard == {"tokens": 5}


async def test_refusals(world: World) -> None:
    """A budget limits something, by at least nothing."""
    await world.refused(InvalidInput, world.budget.create(budget_id="b"))
    await world.refused(InvalidInput, world.budget.create(budget_id="b", hard={"tokens": -1}))
    await world.refused(InvalidInput, world.budget.create(budget_id="a b", hard={"tokens": 1}))


async def test_work_fails_at_the_limit(world: World) -> None:
    """With `fail`, what would not fit even if nobody ran ends at once; what only has no room now waits."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, on_hard_limit="fail")
    await world.publish(spending(6))
    lease = await world.leased()
    following = await world.create()
    assert await world.claim() == ()
    assert await world.state(following) == PublicState.WAITING
    await world.budget.spend(lease, usage={"tokens": 6})
    await world.execution.complete(lease)
    assert await world.claim() == ()
    failed = await world.execution.read_result(following)
    assert (failed.category, failed.failure_class) == ("budget_exhausted", FailureClass.PERMANENT)


async def test_one_asks_a_person(world: World) -> None:
    """With `ask`, one execution asks for an approval and the others wait; all go on once the limit is raised."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, on_hard_limit="ask")
    await world.publish(spending(20))
    created = [await world.create() for _ in range(3)]
    assert await world.claim(max_tasks=9) == ()
    states = [await world.state(each) for each in created]
    assert sorted(states) == [PublicState.SUSPENDED, PublicState.WAITING, PublicState.WAITING]
    asking = created[states.index(PublicState.SUSPENDED)]
    await world.budget.change(budget_id="b", hard={"tokens": 60})
    assert len(await world.claim(max_tasks=9)) == 2
    (waitpoint,) = (await world.suspension.list_waitpoints(asking)).waitpoints
    await world.signal.decide(asking, waitpoint_id=waitpoint.waitpoint_id, name="approved")
    assert (await world.claim_one()).execution_id == asking


async def test_a_person_is_asked_when_the_last_one_that_ran_leaves_too_little(world: World) -> None:
    """While others run it waits for what they give back; once that is too little it asks, and a no ends it."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, on_hard_limit="ask")
    await world.publish(spending(6))
    created = [await world.create() for _ in range(4)]
    lease = await world.claim_one()
    others = [each for each in created if each != lease.execution_id]
    assert await world.claim() == ()
    await world.budget.spend(lease, usage={"tokens": 6})
    await world.execution.complete(lease)
    assert await world.claim() == ()
    states = [await world.state(each) for each in others]
    assert sorted(states) == [PublicState.SUSPENDED, PublicState.WAITING, PublicState.WAITING]
    asking = others[states.index(PublicState.SUSPENDED)]
    (waitpoint,) = (await world.suspension.list_waitpoints(asking)).waitpoints
    await world.signal.decide(asking, waitpoint_id=waitpoint.waitpoint_id, name="rejected", actor="ada")
    failed = await world.execution.read_result(asking)
    assert (failed.category, failed.failure_class) == ("rejected", FailureClass.PERMANENT)
    await world.budget.change(budget_id="b", hard={"tokens": 60})
    assert len(await world.claim(max_tasks=9)) == 2


async def test_each_customer_has_a_budget(world: World) -> None:
    """However many budgets single runs are given, and however much they need, the lane has as many routes as before."""
    customers = [f"customer-{number}" for number in range(12)]
    for customer in customers:
        await world.budget.create(budget_id=customer, hard={"tokens": 10})
    await world.publish(spending(6))
    for _ in range(2):
        for at, customer in enumerate(customers):
            await world.create(policy=spending(6 + at % 4, customer))
    assert (await world.lane_info("default")).routes == 1
    leases = await world.claim(max_tasks=99)
    assert sorted(lease.policy.budget_ids or () for lease in leases) == sorted((each,) for each in customers)
    (lease,) = [lease for lease in leases if lease.policy.budget_ids == ("customer-3",)]
    await world.budget.spend(lease, usage={"tokens": 5})
    assert (await world.budget.describe(budget_id="customer-3")).used == {"tokens": 5}
    assert await world.claim(max_tasks=99) == ()
    await world.budget.change(budget_id="customer-3", hard={"tokens": 20})
    assert (await world.claim_one()).policy.budget_ids == ("customer-3",)


async def test_a_lane_and_a_namespace_have_budgets(world: World) -> None:
    """Work spends from those of its lane and its namespace without naming them; other lanes go on."""
    await world.budget.create(budget_id="lane:narrow", hard={"tokens": 10})
    await world.budget.create(budget_id="namespace", hard={"tokens": 100})
    estimate = policy(estimate={"tokens": 6})
    narrow = [await world.create(lane="narrow", policy=estimate) for _ in range(2)]
    wide = await world.create(lane="wide", policy=estimate)
    leases = await world.claim(lanes=("narrow", "wide"), max_tasks=9)
    (first,) = [lease for lease in leases if lease.lane == "narrow"]
    assert {lease.execution_id for lease in leases} == {first.execution_id, wide}
    await world.budget.spend(first, usage={"tokens": 5})
    await world.execution.complete(first)
    assert (await world.budget.describe(budget_id="namespace")).used == {"tokens": 5}
    assert await world.claim(lanes=("narrow", "wide")) == ()
    await world.budget.change(budget_id="lane:narrow", hard={"tokens": 20})
    (last,) = await world.claim(lanes=("narrow", "wide"))
    assert {first.execution_id, last.execution_id} == set(narrow)


@pytest.mark.parametrize("left", [0, 3])
async def test_a_run_asks_again_in_a_later_period(world: World, left: int) -> None:
    """Its former approval does not answer the new question, whether that has the same numbers or others."""
    await world.budget.create(budget_id="b", hard={"tokens": 10}, on_hard_limit="ask")
    await world.publish(spending(6))
    created = await world.create()
    for used in (10, 10 - left):
        lease = await world.claim_one()
        await world.budget.spend(lease, usage={"tokens": used})
        await world.lease.release(lease)
        assert await world.claim() == ()
        assert await world.state(created) is PublicState.SUSPENDED
        (question,) = (await world.suspension.list_waitpoints(created)).waitpoints
        await world.budget.reset(budget_id="b")
        await world.signal.decide(created, waitpoint_id=question.waitpoint_id, name="approved")
        assert (await world.suspension.list_waitpoints(created)).waitpoints == ()
    await world.claim_one()


async def test_a_called_run_passes_the_gate_that_its_reservation_has_closed(local: World) -> None:
    """One process has closed the budget's gate, another has put a run behind that gate into a line."""
    other = Process(local.backend)
    await local.budget.create(budget_id="b", hard={"tokens": 10})
    await local.publish(spending(10))
    await local.create()
    lease = await local.claim_one()
    waiting = await local.create()
    assert await local.claim() == ()
    in_line = await local.create(kind="other", policy=spending(10), priority=9)
    for kind in ("other", "k"):
        assert (await other.lease.claim(claiming(kinds=(kind,)))).leases == ()
    assert [await local.state(each) for each in (in_line, waiting)] == [PublicState.DELAYED] * 2
    await local.execution.cancel(in_line, source="operator_override")
    await local.execution.complete(lease)
    assert (await local.claim_one(wait_ms=5_000)).execution_id == waiting
