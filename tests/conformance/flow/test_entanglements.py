"""Flows where several things happen at once: replays below and above, losers that are needed, callers that go on."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import FlowAlreadyTerminal, FlowNotFound, LeaseRevoked, ReplayUpstreamsFirst
from flowfabric.contract.states import FailureClass
from flowfabric.contract.suspension import AlreadySatisfied
from tests.conformance.edge.test_stage import edge
from tests.conformance.flow.building import flow_id, ids_of, member, opened, run, state, states
from tests.conformance.world import World, retrying

INNER = (member("a"), member("inner", "a", is_flow=True), member("x", within="inner"), member("z", "inner"))


async def test_replaying_below_what_was_cancelled(world: World) -> None:
    """A member of a cancelled flow runs again only with the flow, which then does all that is left."""
    created = await world.flow.create(flow_kind="f", members=INNER)
    assert await run(world, most=1) == ["a"]
    await world.flow.cancel(flow_id=created.flow_id)
    members = await ids_of(world, created.flow_id)
    inner = await ids_of(world, members["inner"])
    for execution_id in (members["inner"], members["z"], inner["x"]):
        with pytest.raises((FlowAlreadyTerminal, ReplayUpstreamsFirst)):
            await world.execution.replay(execution_id)
    await world.execution.replay(created.flow_id)
    assert await run(world) == ["x", "z"]
    assert await state(world, created.flow_id) == "completed"


async def test_replaying_an_upstream(world: World) -> None:
    """A flow that had failed opens again, what was skipped runs, and what had started is left alone."""
    created = await world.flow.create(flow_kind="f", members=INNER)
    await run(world, failing={"a"})
    members = await ids_of(world, created.flow_id)
    with pytest.raises(ReplayUpstreamsFirst):
        await world.execution.replay(members["inner"])
    await world.execution.replay(members["a"])
    assert await states(world, created.flow_id) == {
        "a": "waiting",
        "inner": "waiting_children",
        "z": "waiting_children",
    }
    assert await run(world) == ["a", "x", "z"]
    await world.execution.replay(members["a"])
    assert await run(world) == ["a"]
    assert await state(world, created.flow_id) == "completed"


async def test_a_loser_that_others_need(world: World) -> None:
    """Who lost a race goes on when something else depends on it."""
    race = member("first", "a", "b", need=1, is_flow=True)
    members = (member("a", priority=1), member("b"), race, member("c", "b"), member("d", "a"))
    created = await world.flow.create(flow_kind="f", members=members)
    assert sorted(await run(world)) == ["a", "b", "c", "d"]
    assert await state(world, created.flow_id) == "completed"


async def test_a_member_that_is_spared(world: World) -> None:
    """Who may finish after a cancel calls nobody any more, and gets no lease for a retry."""
    members = (member("a", policy=retrying(delay_ms=0)), member("b", "a"))
    created = await world.flow.create(flow_kind="f", members=members)
    lease = await world.claim_one()
    await world.flow.cancel(flow_id=created.flow_id, cancellation_policy="cancel_pending")
    with pytest.raises(LeaseRevoked):
        await world.flow.call(lease, name="c", members=(member("c"),))
    await world.execution.fail(lease)
    await world.advance(0)
    assert await world.claim() == ()
    assert await world.state(lease.execution_id) == "cancelled"


async def test_a_replayed_caller_calls_the_same(world: World) -> None:
    """What was cancelled with the run before it runs again."""
    caller = await world.leased()
    first = await world.flow.call(caller, name="c", members=(member("c"),))
    await world.execution.fail(caller, failure_class=FailureClass.PERMANENT)
    await world.advance(1)
    assert await world.state(first.child_id) == "cancelled"
    await world.execution.replay(caller.execution_id)
    caller = await world.claim_one()
    second = await world.flow.call(caller, name="c", members=(member("c"),))
    assert (second.child_id, second.has_ended) == (first.child_id, False)
    await world.suspension.suspend(caller, condition=Single(waitpoint=second.waitpoint))
    await world.execution.complete(await world.claim_one())
    await world.advance(0)
    await world.execution.complete(await world.claim_one())


async def test_an_upstream_that_runs_again(world: World) -> None:
    """An edge to a member that is being replayed waits for its new end."""
    flow, made = await opened(world, "a", "b")
    lease = await world.claim_one()
    other = next(each for each in made.values() if each != lease.execution_id)
    await world.execution.complete(lease)
    await world.advance(0)
    await world.execution.replay(lease.execution_id)
    await world.edge.stage(**edge(flow, 1, lease.execution_id, other))
    assert await world.state(other) == "waiting_children"
    again = await world.claim_one()
    assert again.execution_id == lease.execution_id
    await world.execution.complete(again)
    await world.advance(0)
    assert (await world.claim_one()).execution_id == other


@pytest.mark.parametrize("need", [0, 1])
@pytest.mark.parametrize("end", ["completed", "failed"])
async def test_a_join_follows_a_member_that_runs_again(world: World, need: int, end: str) -> None:
    """A join shows its members' results. So the workflow has a result only if the member succeeds once more."""
    members = (member("a"), member("join", "a", need=need, is_flow=True))
    created = await world.flow.create(flow_kind="f", members=members, answer="join")
    await world.execution.complete(lease := await world.claim_one())
    await world.advance(0)
    await world.execution.replay(lease.execution_id)
    await world.advance(0)
    again = await world.claim_one()
    if end == "completed":
        await world.execution.complete(again)
    else:
        await world.execution.fail(again, failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    assert type(await world.execution.read_result(created.flow_id)).__name__ == f"Result{end.title()}"


async def test_ends_that_come_together(world: World) -> None:
    """However many members end at once, each counts once, and the join starts once."""
    names = [f"m{number}" for number in range(12)]
    created = await world.flow.create(flow_kind="f", members=(*map(member, names), member("z", *names)))
    leases = await world.claim(max_tasks=12)
    await world.race(*(world.execution.complete(lease) for lease in leases))
    await world.advance(0)
    assert await run(world) == ["z"]
    found = await world.flow.describe(flow_id=created.flow_id)
    assert (found.flow_state, found.counts) == ("completed", {"success": 13})


async def test_a_flow_that_is_cancelled_while_it_is_written(world: World) -> None:
    """Either it was there in time, and a rerun runs all of it, or nothing of it ever runs.

    Acceptance: a-flow-cancelled-while-written-never-runs-in-part
    """
    flow = await flow_id(world)
    members = tuple(member(f"m{number}", priority=number) for number in range(100))

    async def cancel() -> None:
        with suppress(FlowNotFound):  # nothing of it is written yet
            await world.flow.cancel(flow_id=flow)

    creating = world.flow.create(flow_id=flow, flow_kind="f", members=members)
    results = await asyncio.gather(creating, *(cancel() for _ in range(8)), return_exceptions=True)
    assert all(each is None for each in results[1:]), results
    if not isinstance(results[0], BaseException):
        await cancel()
    else:
        assert isinstance(results[0], FlowAlreadyTerminal), results
    await world.advance(0)
    assert await world.claim() == ()
    try:
        await world.execution.replay(flow)
    except FlowAlreadyTerminal:
        assert await run(world) == []
    else:
        assert len(await run(world)) == len(members)


async def test_a_spared_member_that_loses_its_lease(world: World) -> None:
    """Its last lease was lost: it is cancelled, and nobody takes it over."""
    created = await world.flow.create(flow_kind="f", members=(member("a"), member("b")))
    lease = await world.claim_one(lease_ttl_ms=1_000)
    await world.flow.cancel(flow_id=created.flow_id, cancellation_policy="cancel_pending")
    assert sorted((await states(world, created.flow_id)).values()) == ["active", "cancelled"]
    await world.advance(1_000)
    await world.advance(0)
    assert await world.claim() == ()
    assert await world.state(lease.execution_id) == "cancelled"


async def test_a_caller_that_goes_on_while_its_call_ends(world: World) -> None:
    """It renews, waits or completes at the very moment: it hears of the end once, or has ended itself."""
    for number in range(6):
        caller = await world.leased()
        called = await world.flow.call(caller, name="c", members=(member("a"), member("b")))
        children = await world.claim(max_tasks=2)
        ends = [world.execution.complete(child) for child in children]
        if number % 2:
            await world.race(
                *ends, world.lease.renew(caller, lease_ttl_ms=10_000), world.execution.complete(caller)
            )
            await world.advance(0)
            assert await world.state(called.child_id) in ("completed", "cancelled")
        else:
            wait = world.suspension.suspend(caller, condition=Single(waitpoint=called.waitpoint))
            *_, waited = await world.race(*ends, world.lease.renew(caller, lease_ttl_ms=10_000), wait)
            await world.advance(0)
            if not isinstance(waited, AlreadySatisfied):
                caller = await world.claim_one()
            await world.execution.complete(caller)
        assert await world.state(caller.execution_id) == "completed"
        assert await world.claim() == ()


async def test_a_race_that_was_won_is_not_run_again(world: World) -> None:
    """When a flow is replayed because something after the race failed, nobody pays for its losers once more."""
    members = (
        member("a"),
        member("b"),
        member("first", "a", "b", need=1, is_flow=True),
        member("last", "first"),
    )
    created = await world.flow.create(flow_kind="f", members=members)
    winner, _ = await world.claim(max_tasks=2)
    await world.execution.complete(winner)
    await world.advance(0)
    await world.execution.fail(await world.claim_one(), failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    await world.execution.replay(created.flow_id)
    assert await run(world) == ["last"]
