"""A bulk rerun leaves failed members alone if a race or a call above them has ended. Their ids still rerun them."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.relations import OnSatisfied
from flowfabric.contract.states import PublicState
from tests.conformance.flow.building import flow_id, member, run
from tests.conformance.world import World


@pytest.mark.parametrize("depth", [0, limits.FLOW_DEPTH_MAX - 2])
@pytest.mark.parametrize("above", ["race", "call"])
async def test_at_any_depth(world: World, above: str, depth: int) -> None:
    names = [*(f"flow{level}" for level in range(depth)), "task"]
    members = [
        member(name, within=outer, is_flow=name != "task")
        for outer, name in zip(["", *names], names, strict=False)
    ]
    if above == "call":
        await world.flow.call(await world.leased(), name="task", members=tuple(members))
    else:
        race = member("race", names[0], "winner", is_flow=True, need=1, on_satisfied=OnSatisfied.LET_RUN)
        await world.flow.create(
            flow_id=await flow_id(world), flow_kind="f", members=(*members, member("winner"), race)
        )
    await run(world, failing=("task",))
    changed = await world.execution.change_many(action="replay", state=PublicState.FAILED)
    assert (changed.changed, [*changed.refused]) == (0, ["failure_handled"])
    assert await run(world) == []
    failed = await world.execution.list(state=PublicState.FAILED, lane="default")
    await world.execution.replay(failed.executions[0].execution_id)
    assert await run(world) == ["task"]
