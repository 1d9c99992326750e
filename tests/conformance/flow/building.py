"""Short ways to build flows and to run them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import ExecutionId, mint_execution_id
from flowfabric.contract.states import FailureClass
from tests.conformance.world import World, payload


def member(name: str, *after: str, **fields: Any) -> FlowMember:
    """Make a member that waits for others; `upstream>/place` passes a result."""
    edges = tuple(After(*each.split(">")) for each in after)
    return FlowMember(name=name, kind="k", after=edges, **fields)


async def flow_id(world: World) -> ExecutionId:
    """Mint the id of a flow."""
    return mint_execution_id(await world.partitions())


async def run(world: World, *, failing: Collection[str] = (), most: int = 1_000) -> list[str]:
    """Do all there is to do, by name; what is due in between is settled. Return who ran, in order."""
    ran: list[str] = []
    while len(ran) < most:
        await world.advance(0)
        leases = await world.claim()
        if not leases:
            break
        for lease in leases:
            name = await name_of(world, lease.execution_id)
            ran.append(name)
            if name in failing:
                await world.execution.fail(lease, failure_class=FailureClass.PERMANENT)
            else:
                await world.execution.complete(lease, result=payload(f'"{name}"'))
    return ran


async def name_of(world: World, execution_id: str) -> str:
    """Return a member's name."""
    parent = (await world.execution.read_info(execution_id)).flow_id
    return next(name for name, each in (await ids_of(world, parent)).items() if each == execution_id)


async def ids_of(world: World, parent: Any) -> dict[str, ExecutionId]:
    """Return the members of a flow by name."""
    found = await world.pages("flow.list_members", "members", flow_id=parent)
    return {each.name: each.execution.execution_id for each in found}


async def states(world: World, parent: Any) -> dict[str, str]:
    """Return the states of the members of a flow by name."""
    found = await world.pages("flow.list_members", "members", flow_id=parent)
    return {each.name: each.execution.public_state.value for each in found}


async def state(world: World, flow: Any) -> str:
    """Return what a flow does."""
    return (await world.flow.describe(flow_id=flow)).flow_state.value


async def opened(world: World, *names: str, **fields: Any) -> tuple[ExecutionId, dict[str, ExecutionId]]:
    """Make an open flow with members that are not claimable before its edges are there."""
    flow = await flow_id(world)
    await world.flow.create(flow_id=flow, flow_kind="f", **fields)
    last = int(flow[-4:], 16)
    made = {
        name: ExecutionId(f"{flow[:-4]}{(last + number) % 65_536:04x}")
        for number, name in enumerate(names, 1)
    }
    for name, execution_id in made.items():
        await world.create(execution_id=execution_id)
        await world.flow.add(flow_id=flow, execution_id=execution_id, name=name)
    return flow, made
