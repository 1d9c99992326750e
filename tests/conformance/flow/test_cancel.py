"""flow.cancel: when it has answered, no member gets a lease any more."""

from __future__ import annotations

from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import FlowAlreadyTerminal, FlowNotFound
from tests.conformance.flow.building import ids_of, member, run, state, states
from tests.conformance.world import TTL_MS, UNKNOWN, World, case, retrying

MEMBERS = (
    member("a", policy=retrying(delay_ms=0), priority=1),
    member("b", "a"),
    member("inner", is_flow=True),
    member("x", within="inner"),
)


async def test_all(world: World) -> None:
    """Every member is cancelled, also those that run, and those of flows in it."""
    created = await world.flow.create(flow_kind="f", members=MEMBERS)
    lease = await world.claim_one()
    cancelled = await world.flow.cancel(flow_id=created.flow_id, reason="enough", actor="ann")
    assert (cancelled.already, cancelled.running) == (False, 0)
    assert await world.claim() == ()
    assert set((await states(world, created.flow_id)).values()) <= {"cancelled", "skipped"}
    found = await world.flow.describe(flow_id=created.flow_id)
    assert (found.flow_state, found.cancel_reason, found.cancelled_by) == ("cancelled", "enough", "ann")
    assert await world.state(lease.execution_id) == "cancelled"
    assert (await world.unchanged(world.flow.cancel(flow_id=created.flow_id))).already


async def test_pending(world: World) -> None:
    """With the other policies what runs may finish, and gets no other lease if it does not."""
    for policy in ("cancel_pending", "cancel_flow_only"):
        for name, end in {
            "completed": world.execution.complete,
            "failed": world.execution.fail,
            "lost": lambda _: world.advance(TTL_MS),
        }.items():
            with case((policy, name)):
                created = await world.flow.create(flow_kind="f", members=MEMBERS)
                lease = await world.claim_one()
                cancelled = await world.flow.cancel(flow_id=created.flow_id, cancellation_policy=policy)
                assert cancelled.running == 1
                assert await world.claim() == ()
                await world.lease.renew(lease)
                await end(lease)
                await world.advance(0)
                assert await world.claim() == ()
                left = await states(world, created.flow_id)
                assert left["a"] == ("completed" if name == "completed" else "cancelled")
                assert {left["b"], left["inner"]} <= {"cancelled", "skipped"}


async def test_a_wait_that_ends_at_once_gets_no_further_lease(world: World) -> None:
    """The member is cancelled, also if its answer comes before the engine has looked at it."""
    for name, end in {
        "signal": lambda run: world.signal.send(run, key="paid"),
        "later": lambda run: world.signal.send(run, key="paid", delay_ms=60_000),
        "operator": world.suspension.resume,
    }.items():
        with case(name):
            created = await world.flow.create(flow_kind="f", members=(member("a"),))
            lease = await world.claim_one()
            await world.flow.cancel(flow_id=created.flow_id, cancellation_policy="cancel_pending")
            await world.suspension.suspend(lease, condition=Single(waitpoint="paid"))
            await end(lease.execution_id)
            await world.advance(0)
            assert await world.state(lease.execution_id) == "cancelled"


async def test_refusals(world: World) -> None:
    """There has to be such a flow, and it must not have ended otherwise."""
    await world.refused(FlowNotFound, world.flow.cancel(flow_id=UNKNOWN))
    single = await world.create()
    await world.refused(FlowNotFound, world.flow.cancel(flow_id=single))
    await world.execution.complete(await world.claim_one())
    created = await world.flow.create(flow_kind="f", members=(member("a"),))
    await run(world)
    assert await state(world, created.flow_id) == "completed"
    await world.refused(FlowAlreadyTerminal, world.flow.cancel(flow_id=created.flow_id))


async def test_as_an_execution(world: World) -> None:
    """Cancelling the execution that a flow is does the same; cancelling a member skips what depends on it."""
    created = await world.flow.create(flow_kind="f", members=MEMBERS)
    members = await ids_of(world, created.flow_id)
    await world.execution.cancel(members["a"])
    assert (await states(world, created.flow_id))["b"] == "skipped"
    await world.execution.cancel(created.flow_id)
    assert await world.claim() == ()


async def test_a_race_is_rerun_before_its_cancel_is_settled(world: World) -> None:
    """It is wider than one decision. The former ends of its members do not cancel them again."""
    names = [f"m{number}" for number in range(70)]
    members = (*map(member, names), member("race", *names, need=1, is_flow=True))
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    await world.advance(0)
    await world.execution.cancel(flow)
    await world.execution.replay(flow)
    await world.advance(0)
    assert await states(world, flow) == dict.fromkeys(names, "waiting") | {"race": "waiting_children"}
