"""Limits of a flow, and of whoever calls others, hold for what is part of it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flowfabric.contract.limit import KindQuota
from flowfabric.contract.policies import KindDefaults
from tests.conformance.flow.building import flow_id, member, run
from tests.conformance.world import World, payload, policy

BOTH = policy(quota_ids=("q",), budget_ids=("b",), estimate={"tokens": 4})


async def test_members_have_the_limits_of_their_flow(world: World) -> None:
    """They count towards its quotas and spend from its budgets, beside their own."""
    await world.quota.create(quota_id="q", max_running=1)
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    await world.budget.create(budget_id="own", hard={"tokens": 100})
    own = policy(budget_ids=("own",), estimate={"tokens": 5})
    await world.flow.create(
        flow_id=await flow_id(world),
        flow_kind="f",
        policy=BOTH,
        members=(member("a", policy=own), member("b"), member("c")),
    )
    await world.advance(0)
    (lease,) = await world.claim(max_tasks=9)
    await world.budget.spend(lease, usage={"tokens": 1})
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 1}
    await world.execution.complete(lease)
    assert len(await run(world)) == 2


async def test_a_short_fence(world: World) -> None:
    """A worker that sends back only what a fence must have spends from the budgets of its flow all the same."""
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    await world.flow.create(
        flow_id=await flow_id(world),
        flow_kind="f",
        policy=policy(budget_ids=("b",)),
        members=(member("a"),),
    )
    await world.advance(0)
    lease = await world.claim_one()
    await world.budget.spend(lease, fence=replace(lease.fence, lane=None, route=None), usage={"tokens": 7})
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 7}
    await world.execution.complete(lease)


async def test_what_is_called_spends_from_its_callers_budgets(world: World) -> None:
    """A child spends from them, while its caller waits without a slot."""
    await world.quota.create(quota_id="q", max_running=1)
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    caller = await world.leased(policy=BOTH)
    await world.flow.call(caller, name="c", members=(member("c"),))
    assert await world.claim() == ()
    await world.execution.wait_children(caller)
    child = await world.claim_one()
    await world.budget.spend(child, usage={"tokens": 9})
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 9}
    await world.execution.complete(child)
    await world.advance(0)
    assert (await world.claim_one()).execution_id == caller.execution_id


async def test_a_later_budget_of_a_task_holds_for_its_calls(world: World) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 100})
    await world.create(kind="agent")
    defaults = (KindDefaults(kind="agent", policy=policy(budget_ids=("b",))),)
    await world.worker.register(worker_id="w", worker_instance="w-1", lanes=("default",), defaults=defaults)
    await world.flow.call(await world.claim_one(), name="c", members=(member("c"),))
    await world.budget.spend(await world.claim_one(), usage={"tokens": 9})
    assert (await world.budget.describe(budget_id="b")).used == {"tokens": 9}


@pytest.mark.parametrize(
    "limited",
    [policy(quota=KindQuota(max_running=1, per="tenant")), policy(budget_ids=("b",), estimate={"tokens": 1})],
    ids=["quota", "budget"],
)
async def test_per_counts_by_the_result_of_another_member(world: World, limited) -> None:
    await world.budget.create(budget_id="b", hard={"tokens": 1}, per="tenant")
    running = await world.leased(kind="k", policy=limited, input=payload('{"tenant":"acme"}'))
    last = member("last", "acme>/tenant", policy=limited, input=payload('{"tenant":null}'))
    await world.flow.create(flow_id=await flow_id(world), flow_kind="f", members=(member("acme"), last))
    assert await run(world) == ["acme"]
    await world.execution.complete(running)
    assert len(await world.claim(wait_ms=10_000)) == 1


async def test_members_have_the_limits_of_all_flows_around_them(world: World) -> None:
    for name in ("whole", "outer", "inner"):
        await world.budget.create(budget_id=name, hard={"tokens": 100})
    members = (
        member("outer", is_flow=True, policy=policy(budget_ids=("outer",))),
        member("inner", is_flow=True, within="outer", policy=policy(budget_ids=("inner",))),
        member("a", within="inner"),
    )
    await world.flow.create(flow_kind="f", policy=policy(budget_ids=("whole",)), members=members)
    await world.advance(0)
    await world.budget.spend(await world.claim_one(), usage={"tokens": 1})
    assert [each.used for each in (await world.budget.list()).budgets] == [{"tokens": 1}] * 3
