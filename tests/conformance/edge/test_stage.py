"""edge.stage: one member waits for another."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric.contract import limits
from flowfabric.contract.edge import EdgeKnown
from flowfabric.contract.errors import (
    CycleDetected,
    DependencyAlreadyExists,
    ExecutionNotInFlow,
    SelfReferencingEdge,
    StaleGraphRevision,
)
from tests.conformance.flow.building import opened, run, state, states
from tests.conformance.world import World, payload


def edge(flow: str, number: int, upstream: str, downstream: str, **fields: Any) -> dict[str, Any]:
    """Describe an edge."""
    return {
        "flow_id": flow,
        "edge_id": f"00000000-0000-4000-8000-{number:012x}",
        "upstream_execution_id": upstream,
        "downstream_execution_id": downstream,
        **fields,
    }


async def test_the_downstream_waits(world: World) -> None:
    """From then on it is not claimable; with an upstream that has ended it is at once, and gets its result."""
    flow, made = await opened(world, "b", "a")
    staged = await world.edge.stage(**edge(flow, 1, made["a"], made["b"], data_passing_ref="all"))
    assert await states(world, flow) == {"b": "waiting_children", "a": "waiting"}
    again = await world.unchanged(world.edge.stage(**edge(flow, 1, made["a"], made["b"])))
    assert again == EdgeKnown(edge_id=staged.edge_id, graph_revision=staged.new_graph_revision)
    assert await run(world, most=1) == ["a"]
    assert (await world.execution.read_context(made["b"])).input == payload('"a"')
    await world.create(execution_id=f"{flow[:-4]}ffff")
    await world.flow.add(flow_id=flow, execution_id=f"{flow[:-4]}ffff", name="c")
    await world.edge.stage(**edge(flow, 2, made["a"], f"{flow[:-4]}ffff"))
    assert sorted(await run(world)) == ["b", "c"]
    await world.flow.seal(flow_id=flow)
    assert await state(world, flow) == "completed"


async def test_an_edge_takes_the_place_of_a_delay(world: World) -> None:
    """A member created with a delay cannot start before its edges are there, and starts when they say so."""
    flow, made = await opened(world, "a")
    late = await world.create(execution_id=f"{flow[:-4]}ffff", delay_until_ms=limits.TIMESTAMP_MAX_MS)
    await world.flow.add(flow_id=flow, execution_id=late, name="late")
    assert await run(world) == ["a"]
    await world.edge.stage(**edge(flow, 1, made["a"], late))
    assert await run(world) == ["late"]


async def test_refusals(world: World) -> None:
    """Cycles, strangers, and changes of a graph that is another one by now are refused."""
    flow, made = await opened(world, *"abcd")
    a, b, c, d = made.values()
    await world.refused(SelfReferencingEdge, world.edge.stage(**edge(flow, 1, a, a)))
    revision = (await world.edge.stage(**edge(flow, 1, a, b))).new_graph_revision
    await world.refused(
        StaleGraphRevision, world.edge.stage(**edge(flow, 2, b, c, expected_graph_revision=revision - 1))
    )
    await world.edge.stage(**edge(flow, 2, b, c, expected_graph_revision=revision))
    await world.edge.stage(**edge(flow, 3, c, d))
    await world.refused(CycleDetected, world.edge.stage(**edge(flow, 4, d, a)))
    await world.refused(DependencyAlreadyExists, world.edge.stage(**edge(flow, 3, a, d)))
    stranger = await world.create(execution_id=f"{flow[:-4]}ffff")
    await world.refused(ExecutionNotInFlow, world.edge.stage(**edge(flow, 5, stranger, a)))


async def test_two_that_would_close_a_cycle(world: World) -> None:
    """Of two edges that together close a cycle one is refused, however close they come."""
    flow, made = await opened(world, "a", "b")
    a, b = made.values()
    outcomes = await world.race(
        world.edge.stage(**edge(flow, 1, a, b)), world.edge.stage(**edge(flow, 2, b, a))
    )
    assert sorted(type(each).__name__ for each in outcomes) == ["CycleDetected", "EdgeStaged"]


async def test_a_late_edge_changes_no_input(world: World) -> None:
    """A member that has started keeps the input of its steps. The edge counts for its rerun."""
    flow, made = await opened(world, "a", "b")
    lease = await world.claim_one()
    started, (other,) = lease.execution_id, set(made.values()) - {lease.execution_id}
    await world.edge.stage(**edge(flow, 1, other, started, data_passing_ref="all"))
    (name,) = await run(world)
    assert (await world.execution.read_context(started)).input == lease.input
    await world.execution.complete(lease)
    await world.execution.replay(started)
    assert (await world.execution.read_context(started)).input == payload(f'"{name}"')


async def test_a_second_edge_between_two_members(world: World) -> None:
    """It may pass the result to a second place."""
    flow, made = await opened(world, "a")
    late = await world.create(execution_id=f"{flow[:-4]}ffff", input=payload("{}"))
    await world.flow.add(flow_id=flow, execution_id=late, name="late")
    for number, into in enumerate(("/x", "/y")):
        await world.edge.stage(**edge(flow, number, made["a"], late, data_passing_ref=into))
    assert await run(world) == ["a", "late"]
    assert (await world.execution.read_context(late)).input == payload('{"x":"a","y":"a"}')


@pytest.mark.parametrize("given", ["at its creation", "before the edge", "after the edge"])
@pytest.mark.parametrize("is_released", [False, True])
async def test_a_deadline_stays(world: World, given: str, *, is_released: bool) -> None:
    """Only the deadline of a policy counts from the end of the wait."""
    flow, made = await opened(world, "a")
    deadline = {"deadline_at_ms": world.now_ms + 5_000}
    late = await world.create(execution_id=f"{flow[:-4]}ffff", **deadline if "creation" in given else {})
    await world.flow.add(flow_id=flow, execution_id=late, name="late")
    if "before" in given:
        await world.execution.set_deadline(late, **deadline)
    await world.edge.stage(**edge(flow, 1, made["a"], late))
    if "after" in given:
        await world.execution.set_deadline(late, **deadline)
    await run(world, most=is_released)
    await world.advance(5_000)
    assert (await states(world, flow))["late"] == "expired"
