"""edge.set_policy: how many upstreams have to succeed."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import EdgeGroupPolicyFixed, ExecutionNotInFlow
from tests.conformance.edge.test_stage import edge
from tests.conformance.flow.building import opened, run, states
from tests.conformance.world import UNKNOWN, World


async def test_any_of(world: World) -> None:
    """One success is enough; afterwards the policy is fixed."""
    flow, made = await opened(world, *"abc")
    a, b, c = made.values()
    group = {"flow_id": flow, "downstream_execution_id": c, "need": 1}
    await world.edge.set_policy(**group)
    for number, upstream in enumerate((a, b)):
        await world.edge.stage(**edge(flow, number, upstream, c))
    found = await world.unchanged(world.edge.set_policy(**group))
    assert (found.total, found.group_state, found.on_satisfied) == (2, "pending", "cancel_remaining")
    (name,) = await run(world, most=1)
    await world.advance(0)
    assert sorted((await states(world, flow)).values()) == ["cancelled", "completed", "waiting"]
    assert (await world.edge.set_policy(**group)).winners == (made[name],)
    await world.refused(EdgeGroupPolicyFixed, world.edge.set_policy(**group | {"need": 2}))
    await world.refused(
        ExecutionNotInFlow, world.edge.set_policy(flow_id=flow, downstream_execution_id=UNKNOWN)
    )


async def test_a_policy_before_the_edges_leaves_the_delay(world: World) -> None:
    flow, made = await opened(world, "a")
    late = await world.create(execution_id=f"{flow[:-4]}ffff", delay_until_ms=limits.TIMESTAMP_MAX_MS)
    await world.flow.add(flow_id=flow, execution_id=late, name="late")
    await world.edge.set_policy(flow_id=flow, downstream_execution_id=late, need=1)
    assert await run(world) == ["a"]
    await world.edge.stage(**edge(flow, 1, made["a"], late))
    assert await run(world) == ["late"]


@pytest.mark.parametrize("reason", ["started", "ended", "one has succeeded", "decided"])
async def test_each_reason_fixes_the_policy(world: World, reason: str) -> None:
    flow, made = await opened(world, *"abc")
    a, b, c = made.values()
    if reason == "ended":
        await world.execution.cancel(c, source="operator_override")
    elif reason == "started":
        await world.claim(max_tasks=3)
    else:
        for number, upstream in enumerate((a, b)):
            await world.edge.stage(**edge(flow, number, upstream, c))
        await run(world, most=1 + (reason == "decided"))
    await world.advance(0)
    await world.refused(
        EdgeGroupPolicyFixed, world.edge.set_policy(flow_id=flow, downstream_execution_id=c, need=1)
    )
