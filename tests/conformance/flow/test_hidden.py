"""The engine's own runs, `call` and `join`, are in no list and no count, also when they never get a parent."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import Refused, WaitpointNotFound
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.relations import CALL, FLOW_LANE, JOIN
from tests.conformance.flow.building import member
from tests.conformance.world import World

pytestmark = pytest.mark.every_store


async def shown(world: World) -> dict[str, set[str]]:
    """Return the tasks and workflows that each list and count names."""
    return {
        "list": {each.kind for each in await world.pages("execution.list", "executions")},
        "count": {each.kind for each in (await world.execution.count()).counts if each.count},
        "workflows": {each.flow_kind for each in await world.pages("flow.list", "flows")},
    }


async def test_of_a_refused_workflow(world: World) -> None:
    """A draining queue refuses a member after the workflow's `join` was created."""
    await world.create()
    await world.lane.set_state(lane="default", state="draining")
    join = FlowMember(name="both", kind=JOIN, is_flow=True, after=(After("a"), After("b")))
    with pytest.raises(Refused):
        await world.flow.create(flow_kind="f", members=(member("a"), member("b"), join))
    assert JOIN in {each.kind for each in await world.pages("execution.list", "executions", lane=FLOW_LANE)}
    assert all(JOIN not in kinds for kinds in (await shown(world)).values())


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_of_a_caller_that_has_ended(world: World, is_cancelled: bool) -> None:
    """A call is created as here, and is cancelled or left if its caller ends before it is adopted."""
    call = await world.create(lane=FLOW_LANE, kind=CALL, delay_until_ms=limits.LET_IN_UNTIL_MS)
    if is_cancelled:
        await world.execution.cancel(call, source="operator_override")
    assert await shown(world) == {"list": set(), "count": set(), "workflows": set()}


@pytest.mark.parametrize("name", [CALL, JOIN])
@pytest.mark.parametrize("members", [(), (member("a"),)], ids=["open", "whole"])
async def test_users_may_have_the_same_names(world: World, name: str, members: Any) -> None:
    """A workflow of such a name is listed, and a task is listed and counted."""
    await world.flow.create(flow_kind=name, members=members)
    found = await shown(world)
    assert name in found["list"] & found["workflows"]
    await world.create(kind=name)
    assert name in (await shown(world))["count"]
    assert len(await world.pages("execution.list", "executions", kind=name)) == 2


async def test_a_workflow_takes_no_signal(world: World) -> None:
    """No member would get it."""
    flow = (await world.flow.create(flow_kind="f", members=(member("a"),))).flow_id
    await world.refused(WaitpointNotFound, world.signal.send(flow, key="paid"))
