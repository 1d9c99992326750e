"""budget.spend: what a running execution has used."""

from __future__ import annotations

import uuid
from contextlib import suppress
from functools import partial
from itertools import permutations

import pytest
from msgspec.structs import replace

from flowfabric.backends.composed.limits import operations
from flowfabric.contract import limits
from flowfabric.contract.budget import HardBreach, UsageApplied
from flowfabric.contract.errors import (
    ExecutionNotActive,
    InvalidInput,
    LeaseExpired,
    LeaseRevoked,
    StaleLease,
)
from flowfabric.contract.payloads import Payload
from tests.conformance.budget.test_create import spending
from tests.conformance.world import TTL_MS, World


async def test_out_of_what_is_kept_back(world: World) -> None:
    """Usage comes out of the reservation first; all of it counts, also past a limit, and the rest comes back."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    await world.budget.create(budget_id="c", hard={"tokens": 1_000}, soft={"tokens": 50})
    lease = await world.leased(policy=spending(40, "b", "c"))
    other = await world.leased(policy=spending(40))
    assert await world.budget.spend(lease, usage={"tokens": 30}) == UsageApplied()
    assert await world.budget.spend(lease, usage={"tokens": 30}) == UsageApplied(passed=("c.tokens",))
    over = (await world.budget.spend(lease, usage={"tokens": 1})).over
    assert (over.budget_id, over.dimension, over.used, over.reserved) == ("b", "tokens", 60, 40)
    assert (await world.budget.describe(budget_id="c")).used == {"tokens": 61}
    await world.execution.complete(other)
    assert await world.budget.spend(lease, usage={"tokens": 39}) == UsageApplied()
    await world.execution.fail(lease)
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved, found.breach_count) == ({"tokens": 100}, {"tokens": 0}, 1)


async def test_nothing_starts_past_a_limit(world: World) -> None:
    """After a usage that passed the limit others wait, however little they need, until there is room."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    await world.budget.spend(lease, usage={"tokens": 130})
    assert isinstance(await world.budget.reserve(lease, amounts={"tokens": 1}), HardBreach)
    await world.execution.complete(lease)
    waits = await world.create(policy=spending(0))
    assert await world.claim() == ()
    await world.budget.change(budget_id="b", hard={"tokens": 131})
    assert (await world.claim_one()).execution_id == waits


async def test_who_was_refused_goes_on_when_there_is_room(world: World) -> None:
    """Work that pauses after a refusal is not started again before there is room for what it wanted."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    assert isinstance(await world.budget.reserve(lease, amounts={"tokens": 140}), HardBreach)
    await world.execution.delay(lease, delay_until_ms=world.now_ms + 1_000)
    found = (await world.describe(lease.execution_id)).waiting
    assert found is not None and (found.reason, found.limits[0].name) == ("budget_exhausted", "b")
    for _ in range(3):
        await world.advance(limits.WANTED_LOOKED_AT_MS)
        assert await world.claim() == ()
    other = await world.leased(policy=spending(20), kind="other")
    await world.execution.complete(other)
    await world.budget.change(budget_id="b", hard={"tokens": 200})
    again = await world.claim_one()
    assert (again.execution_id, again.attempt_index) == (lease.execution_id, 0)
    assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 150}
    assert await world.budget.spend(again, usage={"tokens": 150}) == UsageApplied()
    await world.execution.complete(again)
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved) == ({"tokens": 150}, {"tokens": 0})


async def test_a_pause_of_its_own(world: World) -> None:
    """Who pauses without having been refused anything waits for its time, whatever its budget has left."""
    await world.budget.create(budget_id="b", hard={"tokens": 5})
    lease = await world.leased(policy=spending(5))
    await world.budget.spend(lease, usage={"tokens": 5})
    await world.execution.delay(lease, delay_until_ms=world.now_ms + 1_000)
    found = (await world.describe(lease.execution_id)).waiting
    assert found is not None and found.reason == "delayed"


async def test_the_same_report_again(world: World) -> None:
    """A report with a name counts once."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(0))
    for repeated in (False, True):
        reply = await world.budget.spend(lease, usage={"tokens": 7}, report_id="r")
        assert reply == UsageApplied(repeated=repeated)
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 7}


async def test_a_repeated_report_names_the_passed_limit(world: World) -> None:
    """Its first answer may be lost, and the task has to stop all the same."""
    await world.budget.create(budget_id="b", hard={"tokens": 10, "calls": 5})
    lease = await world.leased(policy=spending(4))
    for name, usage, is_over in (
        ("a", {"tokens": 10}, False),
        ("b", {"tokens": 1}, True),
        ("c", {"calls": 1}, False),
    ):
        for _ in range(2):
            over = (await world.budget.spend(lease, usage=usage, report_id=name)).over
            assert (over and (over.budget_id, over.dimension)) == (("b", "tokens") if is_over else None)
    assert (await world.budget.describe(budget_id="b")).breach_count == 1


async def test_only_under_a_live_lease(world: World) -> None:
    """Who has lost the lease reports nothing; who spends from no budget may report anything."""
    await world.budget.create(budget_id="b", hard={"tokens": 1})
    lease = await world.leased(policy=spending(0))
    await world.refused(InvalidInput, world.budget.spend(lease, usage={"tokens": -1}))
    await world.advance(TTL_MS)
    with pytest.raises(LeaseExpired):
        await world.budget.spend(lease, usage={"tokens": 1})
    assert await world.budget.spend(await world.leased(lane="l"), usage={"tokens": 1}) == UsageApplied()


async def test_passing_a_soft_limit_is_an_event(world: World) -> None:
    """Who follows changes hears which execution passed it, and its history says which limit."""
    await world.budget.create(budget_id="b", soft={"tokens": 5})
    lease = await world.leased(policy=spending(0))
    after = (await world.change.read()).next_cursor
    await world.budget.spend(lease, usage={"tokens": 5})
    await world.budget.spend(lease, usage={"tokens": 1})
    page = await world.change.read(after=after, names=("soft_limit",))
    assert [change.execution_id for change in page.changes] == [lease.execution_id]
    assert (await world.history(lease.execution_id))[-1].reason == "b.tokens"


@pytest.mark.parametrize(("verb", "field"), [("spend", "usage"), ("reserve", "amounts")])
async def test_a_lease_ends_during_the_call(world: World, monkeypatch, verb: str, field: str) -> None:
    """An amount that no budget has counted is not acknowledged."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    check = operations._check_lease

    async def check_and_end(*arguments):
        found = await check(*arguments)
        await world.execution.complete(lease)
        await world.budget.describe(budget_id="b")
        return found

    monkeypatch.setattr(operations, "_check_lease", check_and_end)
    with pytest.raises(ExecutionNotActive):
        await getattr(world.budget, verb)(lease, **{field: {"tokens": 5}})


@pytest.mark.parametrize(("verb", "field"), [("spend", "usage"), ("reserve", "amounts")])
async def test_the_next_lease_begins_during_the_call(
    world: World, monkeypatch, verb: str, field: str
) -> None:
    """A slow copy of a report that has counted does not count again for the next lease."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    report = partial(getattr(world.budget, verb), lease, report_id="once", **{field: {"tokens": 5}})
    await report()
    check = operations._check_lease

    async def check_and_lease_again(*arguments):
        found = await check(*arguments)
        await world.execution.delay(lease, delay_until_ms=0)
        await world.advance(1)
        await world.claim_one()
        return found

    monkeypatch.setattr(operations, "_check_lease", check_and_lease_again)
    with pytest.raises(StaleLease):
        await report()
    found = await world.budget.describe(budget_id="b")
    assert (found.used, found.reserved) == ({"tokens": 5 * (verb == "spend")}, {"tokens": 10})


@pytest.mark.every_store
@pytest.mark.parametrize("order", [*permutations(["in time", "late", "end"])], ids="-".join)
@pytest.mark.parametrize("end", ["cancel", "release", "takeover"])
async def test_copies_of_a_report_count_once(world: World, order: tuple[str, ...], end: str) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    report = partial(world.budget.spend, lease, usage={"tokens": 6}, report_id="once")
    counted = []
    for event in order:
        if event != "end":
            with suppress(ExecutionNotActive, LeaseExpired, LeaseRevoked, StaleLease):
                counted.append(not (await report(is_late=event == "late")).repeated)
        elif end == "cancel":
            await world.execution.cancel(execution_id=lease.execution_id)
        elif end == "release":
            await world.lease.release(lease)
            await world.budget.describe(budget_id="b")
        else:
            await world.advance(TTL_MS)
            await world.claim_one()
    await world.advance(2 * TTL_MS)
    assert await report(is_late=True) == UsageApplied(repeated=True)
    assert counted.count(True) == 1
    (spent,) = (await world.budget.list_usage(budget_id="b", by="execution")).spent
    assert (await world.budget.describe(budget_id="b")).used == spent.used == {"tokens": 6}


async def test_a_late_report_with_the_id_of_an_earlier_lease_counts(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    lease = await world.leased(policy=spending(10))
    await world.budget.spend(lease, usage={"tokens": 6}, report_id="1")
    await world.lease.release(lease)
    lease = await world.claim_one()
    await world.lease.release(lease)
    assert await world.budget.spend(lease, usage={"tokens": 1}, report_id="1", is_late=True) == UsageApplied()
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 7}


@pytest.mark.every_store
@pytest.mark.parametrize("end", ["none", "cancel", "two takeovers"])
async def test_a_late_report(world: World, end: str) -> None:
    """It counts once in each budget, past the limit too, whatever has become of its lease."""
    await world.budget.create(budget_id="b", hard={"tokens": 100}, per="tenant")
    await world.budget.create(budget_id="namespace", soft={"tokens": 50})
    lease = await world.leased(policy=spending(10), input=Payload(b'{"tenant":"acme"}'))
    if end == "cancel":
        await world.execution.cancel(execution_id=lease.execution_id)
    for _ in range(2 * (end == "two takeovers")):
        await world.advance(TTL_MS)
        await world.claim_one()
    report = partial(world.budget.spend, usage={"tokens": 120}, report_id="once", is_late=True)
    with pytest.raises((StaleLease, ExecutionNotActive)):
        await report(replace(lease, attempt_id=str(uuid.uuid4())))
    assert await report(lease) == UsageApplied(passed=("namespace.tokens",))
    assert await report(lease) == UsageApplied(repeated=True)
    assert (await world.history(lease.execution_id))[-1].reason == "namespace.tokens"
    for budget, by, name in (("b", "value", "acme"), ("namespace", "execution", lease.execution_id)):
        (spent,) = (await world.budget.list_usage(budget_id=budget, by=by)).spent
        assert (spent.name, spent.used) == (name, {"tokens": 120})
