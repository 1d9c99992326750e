"""Operations that take several commits. A scene prepares a store and returns a call: name, subject and fields."""

from __future__ import annotations

from flowfabric.contract.schedule import TaskSchedule
from flowfabric.contract.states import FailureClass
from tests.conformance.flow.building import flow_id, ids_of, member, run
from tests.conformance.world import World, policy

SHORT = policy(retention_ms=1_000)
MANY = 60
"""Members that one decision has no room for."""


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


async def cancel_many(world):
    for _ in range(3):
        await world.create(policy=SHORT)
    return "execution.change_many", None, {"action": "cancel", "kind": "k"}


async def publish_schedules(world):
    kinds = (f"a{world.now_ms}", f"b{world.now_ms}")
    schedules = tuple(TaskSchedule(kind=kind, expression="@yearly") for kind in kinds)
    return "schedule.publish", None, {"publisher": "app", "kinds": kinds, "schedules": schedules}


async def reset_a_budget(world):
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    await world.budget.report_usage(budget_id="b", usage={"tokens": 10})
    return "budget.reset", None, {"budget_id": "b"}


async def pass_a_soft_limit(world):
    name = f"b{world.now_ms}"
    await world.budget.create(budget_id=name, soft={"tokens": 5})
    lease = await world.leased(policy=policy(budget_ids=(name,), retention_ms=1_000))
    return "budget.spend", lease, {"usage": {"tokens": 10}}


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
OTHER_SCENES = (cancel_many, publish_schedules, reset_a_budget, pass_a_soft_limit)
"""These leave more behind than runs with a short retention."""
