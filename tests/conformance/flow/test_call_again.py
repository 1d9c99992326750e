"""What a run that is replayed finds of what it had called, and how long that is kept."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.backends.composed import calling as composed
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowAlreadyTerminal, Refused, Unavailable
from flowfabric.contract.policies import FixedBackoff, RetryPolicy
from flowfabric.contract.states import FailureClass, PublicState
from tests.conformance.flow.building import ids_of, member, run, states
from tests.conformance.world import World, payload, policy

MAPPED = (member("a"), member("b"), member("all", "a", "b", is_flow=True))


async def fail_for_good(world: World, lease: Any) -> None:
    await world.execution.fail(lease, failure_class=FailureClass.PERMANENT)
    await world.advance(1)


async def test_only_what_failed_runs_again(world: World) -> None:
    """A replay goes on where the run had failed, also inside of what it had called."""
    caller = await world.leased()
    await world.flow.call(caller, name="one", members=(member("c"),))
    called = await world.flow.call(caller, name="map", members=MAPPED, answer="all")
    assert sorted(await run(world, failing=("b",))) == ["a", "b", "one"]
    await fail_for_good(world, caller)
    await world.execution.replay(caller.execution_id)
    caller = await world.claim_one()
    assert (await world.flow.call(caller, name="one", members=(member("c"),))).has_ended
    again = await world.flow.call(caller, name="map", members=MAPPED, answer="all")
    assert (again.child_id, again.has_ended) == (called.child_id, False)
    assert await run(world) == ["b"]
    assert (await world.execution.read_result(called.child_id)).result == payload('["a","b"]')


async def test_what_had_succeeded_is_done_anew(world: World) -> None:
    """The replay of a run that had succeeded calls anew, also at the same instant."""
    caller = await world.leased()
    called = await world.flow.call(caller, name="c", members=(member("c"),))
    await world.execution.complete(await world.claim_one())
    await world.execution.complete(caller)
    await world.execution.replay(caller.execution_id)
    caller = await world.claim_one()
    again = await world.flow.call(caller, name="c", members=(member("c"),))
    assert again.child_id != called.child_id and not again.has_ended


@pytest.mark.parametrize("former_ends", [True, False])
async def test_a_call_with_other_arguments_stays_the_callers(world: World, former_ends: bool) -> None:
    """An operator's rerun of the failed call does not bring that one back, in this attempt or a later one."""

    async def call(caller: Any, value: str) -> Any:
        return await world.flow.call(caller, name="c", members=(member("c", input=payload(value)),))

    async def fail_and_rerun(lease: Any) -> Any:
        await fail_for_good(world, lease)
        await world.execution.replay(lease.execution_id)
        return await world.claim_one()

    caller = await world.leased()
    former = await call(caller, "1")
    await fail_for_good(world, await world.claim_one())
    caller = await fail_and_rerun(caller)
    latest = await call(caller, "2")
    assert latest.child_id != former.child_id
    await world.execution.complete(await world.claim_one())
    await world.execution.replay(former.child_id)
    if former_ends:
        await world.execution.complete(await world.claim_one())
    await world.execution.delay(caller, delay_until_ms=0)
    await world.advance(1)
    caller = next(each for each in await world.claim(max_tasks=2) if each.execution_id == caller.execution_id)
    assert (await call(caller, "2")).child_id == latest.child_id
    assert (await call(caller, "1")).child_id == latest.child_id
    assert (await call(await fail_and_rerun(caller), "2")).child_id == latest.child_id


async def test_what_was_undone_is_done_anew(world: World) -> None:
    """Nothing else is."""
    caller = await world.leased()
    for name in ("kept", "undone"):
        await world.flow.call(caller, name=name, members=(member("c"),))
        await world.execution.complete(await world.claim_one())
    await fail_for_good(world, caller)
    await world.execution.replay(caller.execution_id)
    caller = await world.claim_one()
    assert (await world.flow.call(caller, name="kept", members=(member("c"),))).has_ended
    at_ms = world.now_ms
    for _ in range(2):
        undone = await world.flow.call(caller, name="undone", members=(member("c"),), undone_at_ms=at_ms)
        assert not undone.has_ended


async def test_results_are_kept_for_the_caller(world: World) -> None:
    """What it has called, and all that this consists of, stays until it has ended, and its own time from then on."""
    short = policy(retention_ms=1_000)
    members = (member("a", policy=short), member("b", policy=short), MAPPED[-1])
    caller = await world.leased(policy=policy(retention_ms=1_000_000))
    called = await world.flow.call(caller, name="map", members=members, answer="all")
    await run(world)
    await world.advance(5_000)
    assert (await world.execution.read_result(called.child_id)).result == payload('["a","b"]')
    await fail_for_good(world, caller)
    await world.execution.replay(caller.execution_id)
    await world.advance(60_000)
    assert (await world.execution.read_result(called.child_id)).result == payload('["a","b"]')


async def test_what_retention_has_removed_is_called_anew(world: World) -> None:
    """A run that is replayed later than what it had called is kept."""
    caller = await world.leased(policy=policy(retention_ms=1_000_000))
    brief = member("c", policy=policy(retention_ms=1_000))
    await world.flow.call(caller, name="c", members=(brief,))
    await world.execution.complete(await world.claim_one())
    await fail_for_good(world, caller)
    await world.advance(60_000)
    await world.execution.replay(caller.execution_id)
    caller = await world.claim_one()
    called = await world.flow.call(caller, name="c", members=(brief,))
    assert not called.has_ended
    assert (await world.flow.call(caller, name="c", members=(brief,))).child_id == called.child_id


async def test_a_removed_call_leaves_the_others_as_they_are(world: World) -> None:
    """Neither a kept call nor one that is under way is made again, at any rerun."""
    caller = await world.leased(policy=policy(retention_ms=1_000_000))
    keeps = {"kept": 1_000_000, "first": 1_000, "second": 1_000}
    seen: set[str] = set()
    for _ in range(3):
        ids = []
        for name in [*keeps] * 2:
            members = (member("c", policy=policy(retention_ms=keeps[name])),)
            ids.append((await world.flow.call(caller, name=name, members=members)).child_id)
        assert ids[:3] == ids[3:] and set(ids) & seen == ({ids[0]} if seen else set())
        seen |= {*ids}
        for lease in await world.claim(max_tasks=3):
            await world.execution.complete(lease)
        await fail_for_good(world, caller)
        await world.advance(60_000)
        await world.execution.replay(caller.execution_id)
        caller = await world.claim_one()


@pytest.mark.parametrize("members", [(member("c"),), MAPPED], ids=["one", "several"])
async def test_nothing_is_left_of_a_call_whose_caller_ends(
    world: World, monkeypatch: pytest.MonkeyPatch, members: Any
) -> None:
    """Whatever was created by then is cancelled with it, and runs again only with it."""
    caller = await world.leased()
    await world.flow.call(caller, name="before", members=(member("b"),))
    await world.execution.complete(before := await world.claim_one())
    create = composed.create_held

    async def cancelled_meanwhile(*args: Any, **kwargs: Any) -> None:
        await create(*args, **kwargs)
        await world.execution.cancel(caller.execution_id, source="operator_override")

    monkeypatch.setattr(composed, "create_held", cancelled_meanwhile)
    with pytest.raises(Refused):
        await world.flow.call(caller, name="c", members=members)
    found = await world.pages("execution.list", "executions")
    left = [each for each in found if each.execution_id not in (caller.execution_id, before.execution_id)]
    assert {each.public_state.value for each in left} == {"cancelled"}
    for each in left:
        await world.refused(FlowAlreadyTerminal, world.execution.replay(each.execution_id))
    monkeypatch.setattr(composed, "create_held", create)
    await world.execution.replay(caller.execution_id)
    called = await world.flow.call(await world.claim_one(), name="c", members=members)
    assert not called.has_ended
    assert len(await run(world)) == len(left)
    assert (await world.execution.describe(called.child_id)).public_state.value == "completed"


@pytest.mark.parametrize("members", [(member("c"),), MAPPED], ids=["one", "several"])
async def test_a_call_that_broke_off_runs_only_for_its_caller(
    world: World, monkeypatch: pytest.MonkeyPatch, members: Any
) -> None:
    """Its runs expire, and a rerun of all expired runs must not start them without their caller and their inputs."""
    caller = await world.leased()
    await world.flow.call(caller, name="before", members=(member("b"),))
    await world.execution.complete(await world.claim_one())
    create = composed.create_held

    async def dies(*args: Any, **kwargs: Any) -> None:
        await create(*args, **kwargs)
        raise Unavailable("it was killed")

    monkeypatch.setattr(composed, "create_held", dies)
    with pytest.raises(Unavailable):
        await world.flow.call(caller, name="c", members=members)
    await world.execution.cancel(caller.execution_id, source="operator_override")
    await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)
    changed = await world.execution.change_many(action="replay", states=(PublicState.EXPIRED,))
    assert (changed.changed, set(changed.refused)) == (0, {"flow_already_terminal"})
    monkeypatch.setattr(composed, "create_held", create)
    await world.execution.replay(caller.execution_id)
    called = await world.flow.call(await world.claim_one(), name="c", members=members)
    assert len(await run(world)) == sum(not each.is_flow for each in members)
    assert (await world.execution.describe(called.child_id)).public_state is PublicState.COMPLETED


@pytest.mark.parametrize("members", [(member("c"),), MAPPED], ids=["one", "several"])
async def test_a_call_that_broke_off_goes_on_with_other_options(
    world: World, monkeypatch: pytest.MonkeyPatch, members: Any
) -> None:
    """An operator or a deploy may change them in between."""
    caller, create = await world.leased(), composed.create_held

    async def dies(*args: Any, **kwargs: Any) -> None:
        await create(*args, **kwargs)
        raise Unavailable("it was killed")

    with monkeypatch.context() as patched, pytest.raises(Unavailable):
        patched.setattr(composed, "create_held", dies)
        await world.flow.call(caller, name="c", members=members)
    first, *others = members
    await world.execution.change_priority(caller.execution_id, priority=7)
    called = await world.flow.call(caller, name="c", members=(replace(first, tags={"app.v": "2"}), *others))
    assert len(await run(world)) == sum(not each.is_flow for each in members)
    assert await world.state(called.child_id) is PublicState.COMPLETED


async def test_a_replay_that_is_repeated_changes_nothing(world: World) -> None:
    """Two who ask for the same replay of a flow get it once."""
    flow = (await world.flow.create(flow_kind="f", members=MAPPED, answer="all")).flow_id
    await run(world, failing=("b",))
    for _ in range(2):
        replayed = await world.execution.replay(flow, expected_replay_count=0)
        assert replayed.replay_count == 1
    assert await run(world) == ["b"]
    assert set((await states(world, flow)).values()) == {"completed"}
    for _ in range(2):
        await world.execution.replay(flow, expected_replay_count=1)


@pytest.mark.parametrize("members", [(member("b"),), MAPPED], ids=["task", "map"])
async def test_each_retry_repeats_a_failed_call(world: World, members: Any) -> None:
    """Also more often than an operator may rerun it."""
    retry = RetryPolicy(max_retries=limits.REPLAY_COUNT_DEFAULT + 1, backoff=FixedBackoff(delay_ms=0))
    await world.create(policy=policy(retry_policy=retry))
    for _ in range(retry.max_retries + 1):
        caller = await world.claim_one()
        await world.flow.call(caller, name="b", members=members)
        assert "b" in await run(world, failing="b")
        await world.execution.fail(caller, failure_class=FailureClass.TRANSIENT)


@pytest.mark.parametrize("members", [(member("b"),), MAPPED], ids=["task", "workflow"])
@pytest.mark.parametrize("is_by_member", [False, True])
async def test_a_submitted_run_is_rerun_alone(world: World, members: Any, *, is_by_member: bool) -> None:
    """Its submitter has succeeded, and would do all of its work again."""
    caller = await world.leased()
    submitted = (await world.flow.call(caller, name="b", members=members, outlives=True)).child_id
    await world.execution.complete(caller)
    await run(world, failing="b")
    is_by_member &= len(members) > 1
    await world.execution.replay((await ids_of(world, submitted))["b"] if is_by_member else submitted)
    assert await run(world) == ["b"]
    for each in (caller.execution_id, submitted):
        assert (await world.execution.read_info(each)).public_state is PublicState.COMPLETED


@pytest.mark.parametrize("succeeds", [False, True])
async def test_a_member_that_may_finish_registers_its_undoing(world: World, *, succeeds: bool) -> None:
    """Its step is done, and the cancel of its workflow has spared it."""
    flow = (await world.flow.create(flow_kind="f", members=(member("a"),))).flow_id
    lease = await world.claim_one()
    await world.flow.cancel(flow_id=flow, cancellation_policy="cancel_pending")
    await world.flow.call(lease, name="undo", members=(member("u"),), undoes=True)
    await (world.execution.complete(lease) if succeeds else world.lease.release(lease))
    assert await run(world) == ([] if succeeds else ["undo"])
