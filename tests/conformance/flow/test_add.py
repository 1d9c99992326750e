"""flow.add and flow.seal: flows that are built step by step."""

from __future__ import annotations

from itertools import pairwise

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import (
    ExecutionAlreadyInFlow,
    ExecutionNotActive,
    ExecutionNotFound,
    FlowAlreadyTerminal,
    FlowNotFound,
    FlowSealed,
    InvalidInput,
)
from flowfabric.contract.flow import AlreadyMember, MemberAdded
from flowfabric.contract.ids import mint_uuid
from tests.conformance.flow.building import flow_id, member, opened, run, state, states
from tests.conformance.world import World, policy


async def test_adding(world: World) -> None:
    """Each member counts once, in whatever state it is, and a member of one flow is no member of another."""
    flow, made = await opened(world, "a", "b")
    again = await world.unchanged(world.flow.add(flow_id=flow, execution_id=made["a"]))
    assert isinstance(again, AlreadyMember) and again.node_count == 2
    other = await world.flow.create(flow_id=f"{flow[:-4]}ffff", flow_kind="f")
    await world.refused(ExecutionAlreadyInFlow, world.flow.add(flow_id=other.flow_id, execution_id=made["a"]))
    await run(world)
    assert await state(world, flow) == "open"
    late = await world.create(execution_id=f"{flow[:-4]}fffe")
    await world.execution.complete(await world.claim_one())
    added = await world.flow.add(flow_id=flow, execution_id=late)
    assert isinstance(added, MemberAdded) and added.node_count == 3


async def test_refusals(world: World) -> None:
    """What is sealed takes no more members, nor what was cancelled; both have to be there, in one partition."""
    flow, made = await opened(world, "a")
    elsewhere = f"{{fp:{(int(flow[4 : flow.index('}')]) + 1) % 16}}}{flow[flow.index('}') + 1 :]}"
    await world.refused(InvalidInput, world.flow.add(flow_id=flow, execution_id=elsewhere))
    await world.refused(ExecutionNotFound, world.flow.add(flow_id=flow, execution_id=f"{flow[:-4]}eeee"))
    await world.refused(FlowNotFound, world.flow.add(flow_id=f"{flow[:-4]}eeee", execution_id=made["a"]))
    other = await world.create(execution_id=f"{flow[:-4]}dddd")
    await world.flow.seal(flow_id=flow)
    await world.refused(FlowSealed, world.flow.add(flow_id=flow, execution_id=other))
    await world.flow.cancel(flow_id=flow)
    await world.refused(FlowAlreadyTerminal, world.flow.add(flow_id=flow, execution_id=other))


async def test_it_ends_when_nothing_is_added_any_more(world: World) -> None:
    """Who never seals a flow has it end some time after the last member; a late one opens it again."""
    flow, _ = await opened(world, "a")
    await run(world)
    await world.advance(limits.FLOW_RESTS_MAX_MS)
    assert await state(world, flow) == "completed"
    late = await world.create(execution_id=f"{flow[:-4]}fffe")
    await world.flow.add(flow_id=flow, execution_id=late)
    assert await state(world, flow) == "running"
    await run(world)
    assert (await world.flow.seal(flow_id=flow)).flow_state == "completed"


async def test_whole_flows_are_sealed(world: World) -> None:
    """A flow that was created whole takes further members only from those that run in it."""
    flow = await flow_id(world)
    await world.flow.create(flow_id=flow, flow_kind="f", members=(member("a"),))
    lease = await world.claim_one()
    other = await world.create(execution_id=f"{flow[:-4]}dddd")
    await world.refused(FlowSealed, world.flow.add(flow_id=flow, execution_id=other))
    by = {"by": lease.execution_id, "by_fence": lease.fence}
    await world.flow.add(flow_id=flow, execution_id=other, name="b", **by)
    late = await world.create(execution_id=f"{flow[:-4]}eeee")
    await world.execution.complete(lease)
    with pytest.raises(ExecutionNotActive):
        await world.flow.add(flow_id=flow, execution_id=late, **by)
    await world.execution.cancel(late)
    assert await run(world) == ["b"]
    assert await state(world, flow) == "completed"


@pytest.mark.parametrize("need", [2, 3])
async def test_a_quorum_waits_for_its_edges(world: World, need: int) -> None:
    """Fewer edges than it needs are no failure yet."""
    flow, made = await opened(world, "a", "b", "c", "quorum")
    own = {"flow_id": flow, "downstream_execution_id": made["quorum"]}
    await world.edge.set_policy(**own, need=need)
    for name in "abc":
        await world.edge.stage(**own, edge_id=mint_uuid(), upstream_execution_id=made[name])
        await world.advance(0)
        assert await states(world, flow) == {**dict.fromkeys("abc", "waiting"), "quorum": "waiting_children"}
    assert (await run(world))[need] == "quorum"


@pytest.mark.parametrize("end", ["cancel", "deadline"])
async def test_a_late_member_takes_no_stop_back(world: World, end: str) -> None:
    flow, _ = await opened(world, "a")
    if end == "cancel":
        await world.flow.cancel(flow_id=flow)
    else:
        await world.execution.set_deadline(flow, deadline_at_ms=1)
    await world.advance(0)
    late = await world.create(execution_id=f"{flow[:-4]}fffe")
    await world.refused(FlowAlreadyTerminal, world.flow.add(flow_id=flow, execution_id=late))


async def test_late_members_are_no_reruns(world: World) -> None:
    """Any number of them open the workflow again."""
    flow, _ = await opened(world, "a", policy=policy(max_replay_count=1))
    for number in range(3):
        await run(world)
        await world.advance(limits.FLOW_RESTS_MAX_MS)
        late = await world.create(execution_id=f"{flow[:-4]}fff{number}")
        await world.flow.add(flow_id=flow, execution_id=late, name=str(number))
        assert await state(world, flow) == "running"


@pytest.mark.parametrize("count", [1, 2, 3])
async def test_a_workflow_is_no_part_of_itself(world: World, count: int) -> None:
    prefix = (await flow_id(world))[:-1]
    flows = [(await world.flow.create(flow_id=f"{prefix}{n}", flow_kind="f")).flow_id for n in range(count)]
    for outer, inner in pairwise(flows):
        await world.flow.add(flow_id=outer, execution_id=inner)
    await world.refused(ExecutionAlreadyInFlow, world.flow.add(flow_id=flows[-1], execution_id=flows[0]))
