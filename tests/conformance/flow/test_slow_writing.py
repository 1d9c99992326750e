"""Time passes, or the process dies, between the commits that write a workflow or a call."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.errors import FlowAlreadyTerminal, FlowFabricError
from flowfabric.contract.policies import TimeoutPolicy
from flowfabric.contract.states import FailureClass, PublicState
from tests.conformance.flow.breaking import BREAK, after_commit, die
from tests.conformance.flow.building import flow_id, member, run
from tests.conformance.world import World, payload, policy

URGENT = policy(timeout_policy=TimeoutPolicy(execution_deadline_ms=1_000))
MEMBERS = (*(member(name, policy=URGENT) for name in "abcd"), member("last", *"abcd", policy=URGENT))
COMMITS = [1, 2, 3, 4]
"""The creation, and three batches of two runs."""


async def finish(world: World, whole) -> None:
    assert sorted(await run(world)) == [each.name for each in MEMBERS]
    assert (await world.execution.describe(whole)).public_state.value == "completed"


@pytest.mark.parametrize("is_call", [False, True])
@pytest.mark.parametrize("commits", COMMITS[:2])
async def test_deadlines_of_members_do_not_count_yet(world: World, monkeypatch, commits, is_call) -> None:
    after_commit(monkeypatch, commits, lambda: world.advance(2_000))
    if is_call:
        whole = (await world.flow.call(await world.leased(), name="c", members=MEMBERS)).child_id
    else:
        whole = (
            await world.flow.create(flow_id=await flow_id(world), flow_kind="f", members=MEMBERS)
        ).flow_id
    await finish(world, whole)


@pytest.mark.parametrize("commits", COMMITS)
async def test_a_call_goes_on_after_a_long_outage(world: World, monkeypatch, commits) -> None:
    after_commit(monkeypatch, commits, die)
    with pytest.raises(BREAK):
        await world.flow.call(await world.leased(), name="c", members=MEMBERS)
    for _ in range(2):
        await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)
    await call_to_the_end(world)


async def test_a_member_of_a_broken_call_says_why_it_waits(world: World, monkeypatch) -> None:
    caller = await world.leased()
    after_commit(monkeypatch, 1, die)
    with pytest.raises(BREAK):
        await world.flow.call(caller, name="c", members=MEMBERS)
    listed = (await world.execution.list(states=(PublicState.DELAYED,))).executions
    reasons = [(await world.execution.describe(each.execution_id)).waiting for each in listed]
    assert {("expires within an hour" in each.message, each.until_ms) for each in reasons} == {(True, None)}


@pytest.mark.parametrize("before", [MEMBERS[:3], (member("gone"), *MEMBERS)], ids=["fewer", "more"])
@pytest.mark.parametrize("commits", COMMITS[:3])
async def test_a_call_goes_on_with_other_items(world: World, monkeypatch, commits, before) -> None:
    after_commit(monkeypatch, commits, die)
    caller = await world.leased()
    with pytest.raises(BREAK):
        await world.flow.call(caller, name="c", members=before)
    await world.lease.release(caller)
    await call_to_the_end(world)


@pytest.mark.parametrize("between", ["nothing", "release", "rerun"])
@pytest.mark.parametrize(("before", "after"), [(1, 1), (1, 5), (5, 1), (5, 5)])
@pytest.mark.parametrize("change", [{"kind": "former"}, {"input": payload("[7]")}], ids=["task", "input"])
async def test_a_call_goes_on_after_a_deploy(
    world: World, monkeypatch, change, before, after, between
) -> None:
    """Nothing of the first try has run, and nothing of it may run."""
    caller = await world.leased()

    async def cancel() -> None:
        await world.execution.cancel(caller.execution_id, source="operator_override")

    after_commit(monkeypatch, 1, cancel if between == "rerun" else die)
    with pytest.raises(FlowFabricError):
        await world.flow.call(caller, name="c", members=(replace(MEMBERS[0], **change), *MEMBERS[1:before]))
    if between != "nothing":
        await (
            world.execution.replay(caller.execution_id) if between == "rerun" else world.lease.release(caller)
        )
        caller = await world.claim_one()
    now = {"name": "c", "members": MEMBERS[:after], "formerly": {"k": ("former",)}}
    called = await world.flow.call(caller, **now)
    await world.execution.change_many(action="replay", states=(PublicState.CANCELLED,))
    assert len(await run(world)) == after
    again = await world.flow.call(caller, **now)
    assert (again.child_id, again.has_ended, again.is_changed) == (called.child_id, True, False)


@pytest.mark.parametrize(("size", "commits"), [(1, 1), *((5, each) for each in COMMITS[:3])])
async def test_a_cancelled_call_is_made_anew_by_a_rerun(world: World, monkeypatch, size, commits) -> None:
    """An operator cancels the runs of a call that broke off. That holds until the caller is rerun."""
    caller = await world.leased()
    await world.flow.call(caller, name="before", members=(member("b"),))
    await run(world)
    after_commit(monkeypatch, commits, die)
    with pytest.raises(BREAK):
        await world.flow.call(caller, name="c", members=MEMBERS[:size])
    await world.execution.change_many(action="cancel", lane="default", states=(PublicState.DELAYED,))
    with pytest.raises(FlowAlreadyTerminal, match="cancelled"):
        await world.flow.call(caller, name="c", members=MEMBERS[:size])
    await world.execution.fail(caller, failure_class=FailureClass.PERMANENT)
    await world.advance(1)
    await world.execution.replay(caller.execution_id)
    called = await world.flow.call(await world.claim_one(), name="c", members=MEMBERS[:size])
    assert len(await run(world)) == size
    assert await world.state(called.child_id) is PublicState.COMPLETED


async def call_to_the_end(world: World) -> None:
    """A later start finds the same call, also when retention would have removed the one that broke off."""
    caller = await world.claim_one()
    called = await world.flow.call(caller, name="c", members=MEMBERS)
    await finish(world, called.child_id)
    await world.lease.release(caller)
    await world.advance(30 * 86_400_000)
    again = await world.flow.call(await world.claim_one(), name="c", members=MEMBERS)
    assert (again.child_id, again.has_ended, again.is_changed) == (called.child_id, True, False)


@pytest.mark.parametrize("later_ms", [2_000, limits.FLOW_WRITTEN_WITHIN_MS])
@pytest.mark.parametrize("commits", COMMITS)
async def test_a_submit_is_repeated_under_its_key(world: World, monkeypatch, commits, later_ms) -> None:
    async def submit():
        found = await world.flow.find_id(idempotency_key="k")
        return (await world.flow.create(flow_id=found.flow_id, flow_kind="f", members=MEMBERS)).flow_id

    after_commit(monkeypatch, commits, die)
    with pytest.raises(BREAK):
        await submit()
    await world.advance(later_ms)
    whole = await submit()
    await finish(world, whole)
    assert await submit() == whole


@pytest.mark.parametrize("commits", COMMITS)
async def test_an_unfinished_workflow_cannot_be_rerun(world: World, monkeypatch, commits) -> None:
    """Its members may lack their edges, and its key may have gone to the next one."""
    whole = await flow_id(world)
    after_commit(monkeypatch, commits, die)
    with pytest.raises(BREAK):
        await world.flow.create(flow_id=whole, flow_kind="f", members=MEMBERS)
    await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)
    await world.refused(FlowAlreadyTerminal, world.execution.replay(whole))
    await world.refused(FlowAlreadyTerminal, world.flow.create(flow_id=whole, flow_kind="f", members=MEMBERS))
    assert not await run(world)
