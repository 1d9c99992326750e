"""Members that take failures, when those came before their workflow began, or before its rerun."""

from __future__ import annotations

import pytest

from flowfabric.contract.flow_graph import member_id
from tests.conformance.flow.building import member, run
from tests.conformance.world import World


@pytest.mark.parametrize("is_join", [False, True])
async def test_a_member_is_cancelled_before_its_workflow_begins(world: World, is_join: bool) -> None:
    """Its dependent starts with that workflow, and no earlier."""
    members = (
        member("first"),
        member("inner", "first", is_flow=True),
        member("part", within="inner"),
        member("after", "part", within="inner", takes_failures=True, is_flow=is_join),
    )
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    await world.execution.cancel(member_id(flow, "part"), source="operator_override")
    assert await run(world) == ["first", *["after"] * (not is_join)]
    assert await world.state(flow) == "completed"


@pytest.mark.parametrize("shape", ["task", "join", "workflow"])
async def test_a_former_end_releases_nothing_in_a_rerun(world: World, shape: str) -> None:
    members = (
        member("part"),
        member("after", "part", takes_failures=True, is_flow=shape != "task"),
        *[member("inside", within="after")] * (shape == "workflow"),
    )
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    await world.flow.cancel(flow_id=flow)
    await world.advance(0)
    await world.execution.replay(flow)
    await world.advance(0)
    (lease,) = await world.claim(max_tasks=9)
    assert await world.state(member_id(flow, "after")) == "waiting_children"
    await world.execution.complete(lease)
    await run(world)
    assert await world.state(flow) == "completed"
