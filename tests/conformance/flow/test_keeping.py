"""What is part of something else stays until that has counted its end, and goes when nobody needs it any more."""

from __future__ import annotations

import pytest

from flowfabric.contract.errors import ExecutionNotFound, IdempotencyConflict
from flowfabric.contract.policies import StreamPolicy, TimeoutPolicy
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import FailureClass, PublicState
from tests.conformance.flow.building import flow_id, ids_of, member, run, state
from tests.conformance.world import World, frame, policy

SHORT = policy(retention_ms=1_000)
MONTH_MS = 30 * 86_400_000
"""Longer than stores keep anything by themselves."""


async def test_a_cancelled_flow_stays_until_its_last_member_has_ended(world: World) -> None:
    """However short it is kept otherwise: the flow around it ends when it has counted it."""
    flow = await flow_id(world)
    inner = member("inner", is_flow=True, policy=SHORT)
    await world.flow.create(flow_id=flow, flow_kind="f", members=(inner, member("a", within="inner")))
    working = await world.claim_one()
    inner_id = (await ids_of(world, flow))["inner"]
    await world.flow.cancel(flow_id=inner_id, cancellation_policy="cancel_pending")
    await world.advance(5_000)
    await world.execution.complete(working)
    await world.advance(0)
    assert await state(world, flow) == "failed"


async def test_a_flow_does_not_wait_for_what_a_member_has_submitted(world: World) -> None:
    """It goes on by itself when the member has succeeded."""
    flow = await flow_id(world)
    await world.flow.create(flow_id=flow, flow_kind="f", members=(member("a"), member("b", "a")))
    first = await world.claim_one()
    submitted = await world.flow.call(first, name="s", members=(member("s"),), outlives=True)
    going_on = await world.claim_one()
    assert going_on.execution_id == submitted.child_id
    await world.execution.complete(first)
    await world.advance(0)
    await world.execution.complete(await world.claim_one())
    await world.advance(0)
    assert await state(world, flow) == "completed"
    await world.execution.complete(going_on)


async def test_a_call_that_is_undone_after_its_caller_was_removed(world: World) -> None:
    """It is removed in its own time, with its members."""
    caller = await world.leased(policy=SHORT)
    called = await world.flow.call(caller, name="f", members=(member("a"), member("b", "a")))
    working = await world.claim_one()
    await world.flow.call(working, name="undo", members=(member("u"),), undoes=True)
    await world.execution.cancel(caller.execution_id, source="operator_override")
    await world.advance(0)
    undoers = {lease.tags.get(UNDOES_TAG): lease for lease in await world.claim(max_tasks=2)}
    await world.execution.complete(undoers.pop(caller.execution_id))  # it undoes what it has called
    (undoing,) = undoers.values()
    await world.advance(2_000)
    await world.refused(ExecutionNotFound, world.execution.describe(caller.execution_id))
    await world.execution.complete(undoing)
    await world.advance(MONTH_MS)
    for each in (called.child_id, working.execution_id, undoing.execution_id):
        await world.refused(ExecutionNotFound, world.execution.describe(each))


@pytest.mark.parametrize("can_be_undone", [True, False])
async def test_a_result_stays_for_the_undoing_of_its_caller(world: World, *, can_be_undone: bool) -> None:
    """The undoing replays the caller, whose steps lack a large result."""
    caller = await world.leased()
    called = await world.flow.call(caller, name="c", members=(member("c", policy=SHORT),))
    await world.execution.complete(await world.claim_one())
    if can_be_undone:
        await world.flow.call(caller, name="undo", members=(member("u"),), undoes=True)
    await world.execution.fail(caller, failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    await world.advance(60_000)
    if can_be_undone:
        assert (await world.execution.describe(called.child_id)).public_state is PublicState.COMPLETED
        await world.execution.complete(await world.claim_one())
        await world.advance(MONTH_MS)
    await world.refused(ExecutionNotFound, world.execution.describe(called.child_id))


async def test_an_undoing_stays_as_long_as_its_run(world: World) -> None:
    """A rerun reads there which steps were undone. Without it, the rerun would go on with their results."""
    caller = await world.leased()
    await world.flow.call(caller, name="c", members=(member("c", policy=SHORT),))
    called = await world.claim_one()
    await world.flow.call(called, name="undo", members=(member("u", policy=SHORT),), undoes=True)
    await world.execution.fail(called, failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    undoing = await world.claim_one()
    await world.execution.complete(undoing)
    await world.advance(5_000)
    await world.execution.describe(undoing.execution_id)
    await world.execution.complete(caller)
    for _ in range(2):
        await world.advance(MONTH_MS)
    for each in (called, undoing):
        await world.refused(ExecutionNotFound, world.execution.describe(each.execution_id))


async def test_a_workflow_that_nothing_undoes(world: World) -> None:
    """Nobody has called it: its members are kept no longer than they say, also when it fails."""
    flow = await flow_id(world)
    members = (member("a", policy=SHORT), member("b", "a", policy=SHORT))
    await world.flow.create(flow_id=flow, flow_kind="f", policy=SHORT, members=members)
    first = await world.claim_one()
    await world.flow.call(first, name="undo", members=(member("u"),), undoes=True)
    await world.execution.complete(first)
    await world.advance(0)
    await world.execution.fail(await world.claim_one(), failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    assert await state(world, flow) == "failed"
    await world.advance(2_000)
    await world.refused(ExecutionNotFound, world.execution.describe(first.execution_id))


async def test_a_call_of_a_call_is_there_to_be_undone(world: World) -> None:
    """However long the first caller goes on after the second one has succeeded."""
    caller = await world.leased()
    await world.flow.call(caller, name="c", members=(member("c", policy=SHORT),))
    between = await world.claim_one()
    await world.flow.call(between, name="d", members=(member("d", policy=SHORT),))
    last = await world.claim_one()
    await world.flow.call(last, name="undo", members=(member("u"),), undoes=True)
    for each in (last, between):
        await world.execution.complete(each)
        await world.advance(0)
    await world.advance(5_000)
    assert (await world.execution.describe(last.execution_id)).public_state is PublicState.COMPLETED
    await world.execution.complete(caller)
    await world.advance(2_000)
    for each in (last, between):
        await world.refused(ExecutionNotFound, world.execution.describe(each.execution_id))


@pytest.mark.parametrize(
    "members", [(member("d"),), (member("d"), member("e", "d"))], ids=["task", "workflow"]
)
async def test_calls_before_a_rerun_go(world: World, members) -> None:
    """The rerun of a task in between has nothing to undo, so no later end comes by its former calls."""
    caller = await world.leased()
    await world.flow.call(caller, name="c", members=(member("c"),))
    between = await world.claim_one()
    await world.flow.call(between, name="d", members=members)
    last = await world.claim_one()
    await world.flow.call(last, name="undo", members=(member("u"),), undoes=True)
    await world.execution.complete(last)
    await run(world)
    await world.execution.complete(between)
    await world.advance(0)
    await world.execution.replay(between.execution_id)
    assert await run(world) == ["c"]
    await world.execution.complete(caller)
    for _ in range(3):
        await world.advance(MONTH_MS)
    await world.refused(ExecutionNotFound, world.execution.describe(last.execution_id))


@pytest.mark.parametrize("rerun", ["workflow", "member"])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_results_stay_for_a_rerun(world: World, rerun: str, *, is_nested: bool) -> None:
    """A rerun may outlast the retention that counted from the first end."""
    flow, first = await flow_id(world), (member("a"),)
    if is_nested:
        first = (member("a", is_flow=True, answer="inner"), member("inner", within="a"))
    await world.flow.create(flow_id=flow, flow_kind="f", members=(*first, member("b", "a>all")))
    await run(world, failing="b")
    made = await ids_of(world, flow)
    before = (await world.execution.read_context(made["b"])).input
    await world.execution.replay(flow if rerun == "workflow" else made["b"])
    await world.advance(MONTH_MS)
    assert (await world.execution.read_context(made["b"])).input == before
    assert await run(world) == ["b"]
    await world.advance(MONTH_MS)
    for each in (flow, *made.values()):
        await world.refused(ExecutionNotFound, world.execution.read_info(each))


async def test_skipped_members_stay_for_a_rerun(world: World) -> None:
    """Their workflow waits for a member that is rerun."""
    flow = await flow_id(world)
    members = (member("a"), member("inner", "a", is_flow=True), member("b", within="inner"))
    await world.flow.create(flow_id=flow, flow_kind="f", members=members)
    await run(world, failing="a")
    await world.execution.replay(flow)
    await world.advance(MONTH_MS)
    assert await run(world) == ["a", "b"]
    assert await state(world, flow) == "completed"


async def test_an_id_comes_again_while_a_member_is_kept(world: World) -> None:
    """The new workflow would never hear of that member's end."""
    members = (member("a", policy=policy(retention_ms=2 * MONTH_MS)), member("b", "a"))
    same = {"flow_id": await flow_id(world), "flow_kind": "f", "members": members}
    await world.flow.create(**same)
    await run(world)
    await world.advance(MONTH_MS)
    with pytest.raises(IdempotencyConflict, match="earlier workflow"):
        await world.flow.create(**same)


async def test_a_submitted_run_is_no_child_of_the_next_run_with_its_submitters_id(world: World) -> None:
    """That one waits for its own child, and does not keep the other from retention."""
    former = await world.leased(policy=SHORT)
    await world.flow.call(former, name="s", members=(member("s"),), outlives=True)
    submitted = await world.claim_one()
    await world.execution.complete(former)
    await world.advance(0)
    await world.advance(2_000)
    later = await world.leased(execution_id=former.execution_id)
    await world.flow.call(later, name="c", members=(member("c"),))
    called = await world.claim_one()
    await world.execution.wait_children(later)
    await world.execution.complete(submitted)
    await world.advance(0)
    assert await world.state(later.execution_id) is PublicState.WAITING_CHILDREN
    await world.execution.complete(called)
    await world.advance(0)
    await world.execution.complete(await world.claim_one())
    await world.advance(0)
    await world.advance(MONTH_MS)
    assert not await world.listed()


async def test_a_kept_member_is_no_part_of_the_next_workflow_with_that_id(world: World) -> None:
    """Its rerun fails by itself."""
    flow = await flow_id(world)
    kept = member("a", policy=policy(retention_ms=2 * MONTH_MS))
    (former,) = (await world.flow.create(flow_id=flow, flow_kind="f", members=(kept,))).members
    await run(world)
    await world.advance(MONTH_MS)
    await world.flow.create(flow_id=flow, flow_kind="f", members=(member("b"),))
    await run(world)
    await world.execution.replay(former)
    await world.execution.fail(await world.claim_one(), failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    assert await state(world, flow) == "completed"


async def test_a_kept_member_is_no_part_of_an_empty_workflow_with_that_id(world: World) -> None:
    """That one counts neither the rerun nor its end."""
    flow = await flow_id(world)
    kept = member("a", policy=policy(retention_ms=2 * MONTH_MS))
    (former,) = (await world.flow.create(flow_id=flow, flow_kind="f", members=(kept,))).members
    await run(world)
    await world.advance(MONTH_MS)
    await world.flow.create(flow_id=flow, flow_kind="f")
    await world.execution.replay(former)
    await world.execution.fail(await world.claim_one(), failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    assert not any((await world.flow.seal(flow_id=flow)).counts.values())
    await world.advance(0)
    assert await state(world, flow) == "completed"


async def test_no_rerun_while_retention_removes_a_workflow(world: World) -> None:
    """Its members are due at the same time, and one of them may go first."""
    flow = await flow_id(world)
    members = (member("a", policy=SHORT), member("b", "a", policy=SHORT))
    await world.flow.create(flow_id=flow, flow_kind="f", members=members, policy=SHORT)
    await run(world, failing="b")
    first = (await ids_of(world, flow))["a"]
    world.clock.advance(1_000)
    assert (await world.execution.trim(first)).status == "deleted"
    with pytest.raises(ExecutionNotFound, match="retention is removing"):
        await world.execution.replay(flow)
    await world.advance(0)


@pytest.mark.parametrize("within", ["", "inner"])
@pytest.mark.parametrize("is_member", [False, True])
async def test_a_rerun_keeps_all_members_before_it_answers(
    world: World, within: str, is_member: bool
) -> None:
    """They are more than one decision reaches, and no timer is served until their former retention is over."""
    flow = await flow_id(world)
    inner = (member("inner", is_flow=True, policy=SHORT),) if within else ()
    members = (member(f"m{number}", within=within, policy=SHORT) for number in range(100))
    await world.flow.create(flow_id=flow, flow_kind="f", members=(*inner, *members), policy=SHORT)
    parent = (await ids_of(world, flow))["inner"] if within else flow
    ids = await ids_of(world, parent)
    await world.advance(0)
    leases = {lease.execution_id: lease for lease in await world.claim(max_tasks=100)}
    last = leases.pop(ids["m99"])
    for lease in leases.values():
        await world.execution.complete(lease)
    await world.execution.fail(last, failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    await world.execution.replay(ids["m99"] if is_member else flow)
    world.clock.advance(1_000)
    assert {(await world.execution.trim(each)).status for each in ids.values()} == {"not_due"}
    assert await run(world) == ["m99"]
    assert await state(world, flow) == "completed"


AT_ONCE = policy(retention_ms=0)


@pytest.mark.every_store
@pytest.mark.parametrize(("retention_ms", "frames_ms"), [(0, None), (1_000, 0)])
async def test_retention_waits_until_an_end_is_settled(
    world: World, retention_ms: int, frames_ms: int | None
) -> None:
    """The timer of retention comes first where both are due at one instant."""
    flow = await flow_id(world)
    brief = policy(
        retention_ms=retention_ms,
        stream_policy=StreamPolicy(retention_ttl_ms=frames_ms),
        timeout_policy=TimeoutPolicy(execution_deadline_ms=10),
    )
    members = (member("late", policy=brief), member("b", "late", takes_failures=True))
    await world.flow.create(flow_id=flow, flow_kind="f", members=members)
    late = (await ids_of(world, flow))["late"]
    await world.stream.append(await world.claim_one(), frames=(frame(1),))
    world.clock.advance(10)
    await world.execution.expire(late, reason="execution_deadline")
    await world.advance(1_000)
    assert await run(world) == ["b"]
    assert await state(world, flow) == "completed"


@pytest.mark.every_store
async def test_a_workflow_stays_until_it_has_released_all_members(world: World) -> None:
    """They are more than one decision reaches, and are kept for ever until then."""
    flow = await flow_id(world)
    members = tuple(member(f"m{number}", policy=AT_ONCE) for number in range(100))
    await world.flow.create(flow_id=flow, flow_kind="f", members=members, policy=AT_ONCE)
    await world.advance(0)
    for lease in await world.claim(max_tasks=100):
        await world.execution.complete(lease)
    await world.advance(0)
    assert await world.pages("execution.list", "executions") == []


async def test_a_map_stays_as_long_as_its_failed_caller(world: World) -> None:
    """The rerun repeats only the members that have failed."""
    caller = await world.create(policy=policy(retention_ms=2 * MONTH_MS))
    call = {"name": "map", "members": (member("a"), member("b"))}
    lease = await world.claim_one()
    await world.flow.call(lease, **call)
    await run(world, failing="b")
    await world.execution.fail(lease, failure_class=FailureClass.PERMANENT)
    await world.advance(MONTH_MS)
    await world.execution.replay(caller)
    await world.flow.call(await world.claim_one(), **call)
    assert await run(world) == ["b"]


@pytest.mark.parametrize(
    "members", [(member("c"),), (member("c"), member("d", "c"))], ids=["task", "workflow"]
)
@pytest.mark.parametrize("undoing", ["waits", "has failed"])
async def test_a_call_stays_for_a_late_undoing(world: World, members, undoing: str) -> None:
    """The undoing would pass it over, and succeed."""
    await world.create(policy=SHORT if undoing == "waits" else policy(retention_ms=2 * MONTH_MS))
    caller = await world.claim_one()
    await world.flow.call(caller, name="c", members=members)
    called = await world.claim_one()
    await world.flow.call(called, name="undo", members=(member("u"),), undoes=True)
    await world.execution.complete(called)
    await run(world)
    await world.execution.fail(caller, failure_class=FailureClass.PERMANENT)
    await world.advance(0)
    if undoing == "has failed":
        assert await run(world, failing=("undo",)) == ["undo"]
    await world.advance(MONTH_MS)
    await world.execution.read_info(called.execution_id)
    await run(world)
    for _ in range(3):
        await world.advance(MONTH_MS)
    await world.refused(ExecutionNotFound, world.execution.read_info(called.execution_id))
