"""A change that was made is answered, also if its runs end and are removed before the operation is over."""

from __future__ import annotations

from itertools import count

import pytest

from flowfabric.contract import limits
from flowfabric.contract.states import FailureClass
from tests.conformance.flow.building import flow_id, ids_of, member, run
from tests.conformance.quota.killing import Process
from tests.conformance.world import World, command, policy

SHORT = policy(retention_ms=1_000)
MANY = 60
"""Members that one decision has no room for."""


class Stalled(Process):
    """A process that stands still after its n-th write, while others do all work and retention removes it."""

    def __init__(self, world: World, at: int) -> None:
        super().__init__(world.backend)
        self.flow = self.decided.store("flow")
        self.schedule = self.decided.store("schedule")
        self.world, self.writes_left = world, at

    async def settle(self, asked):
        decision = await super().settle(asked)
        if decision.record is not None or decision.others:
            self.writes_left -= 1
            if self.writes_left == 0:
                await finish(self.world)
        return decision


async def finish(world: World) -> None:
    while await world.advance(1_000) + len(leases := await world.claim(max_tasks=100)):
        for lease in leases:
            await world.execution.complete(lease)


async def creation(world: World, size: int = 2, *, within: str = "") -> dict:
    inner = (member(within, is_flow=True, policy=SHORT),) if within else ()
    members = (member(f"m{number}", within=within, policy=SHORT) for number in range(size))
    return {"flow_id": await flow_id(world), "flow_kind": "f", "members": (*inner, *members), "policy": SHORT}


async def created(world: World, size: int = 2, *, within: str = "") -> str:
    return (await world.flow.create(**await creation(world, size, within=within))).flow_id


async def create_a_large_workflow(world):
    return "flow.create", None, await creation(world, MANY)


async def cancel_a_workflow(world):
    return "flow.cancel", None, {"flow_id": await created(world)}


async def cancel_a_large_inner_workflow(world):
    return "flow.cancel", None, {"flow_id": await created(world, MANY, within="inner")}


async def cancel_a_member(world):
    ids = await ids_of(world, await created(world))
    return "execution.cancel", ids["m0"], {"source": "operator_override"}


async def cancel_a_caller(world):
    caller = await world.leased(policy=SHORT)
    await world.flow.call(caller, name="c", members=(member("c", policy=SHORT),))
    return "execution.cancel", caller.execution_id, {"source": "operator_override"}


async def cancel_a_run_of_a_schedule(world):
    await world.schedule.set(name="s", kind="k", expression="@yearly", policy=SHORT)
    triggered = await world.schedule.trigger(name="s")
    return "execution.cancel", triggered.execution_id, {"source": "operator_override"}


async def rerun_a_workflow(world):
    flow = await created(world)
    await run(world, failing=("m0", "m1"))
    return "execution.replay", flow, {}


async def rerun_a_member(world):
    flow = await created(world)
    await run(world, failing=("m0",))
    return "execution.replay", (await ids_of(world, flow))["m0"], {}


async def fail_a_run_that_is_undone(world):
    lease = await world.leased(policy=SHORT)
    await world.flow.call(lease, name="undo", members=(member("u", policy=SHORT),), undoes=True)
    return "execution.fail", lease, {"failure_class": FailureClass.PERMANENT}


SCENES = (
    create_a_large_workflow,
    cancel_a_workflow,
    cancel_a_large_inner_workflow,
    cancel_a_member,
    cancel_a_caller,
    cancel_a_run_of_a_schedule,
    rerun_a_workflow,
    rerun_a_member,
    fail_a_run_that_is_undone,
)


@pytest.mark.parametrize("scene", SCENES)
async def test_a_change_is_answered_although_its_runs_are_gone(world: World, scene) -> None:
    for at in count(1):
        name, subject, fields = await scene(world)
        process = Stalled(world, at)
        if name == "execution.fail":  # as the process that has given out the lease
            await process.decided.settling.settle_below([subject.execution_id])
        concept, _, verb = name.partition(".")
        await getattr(getattr(process, concept), verb)(command(name, subject, **fields))
        await finish(world)
        await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)  # an undoing is kept that much longer
        assert await world.listed() == []
        if process.writes_left > 0:
            break
    assert at > 1, "it has stood still once"
