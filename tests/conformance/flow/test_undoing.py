"""Each end of a run begins one undoing, whichever process comes first."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric.backends.composed import calling
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.lease import Lease
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.relations import UNDOES_TAG
from tests.conformance.flow.building import member
from tests.conformance.world import World, policy


async def register(world: World, lease: Lease) -> None:
    undoer = member("u", lane="undo", tags={UNDOES_TAG: lease.execution_id})
    await world.flow.call(lease, name="undo", members=(undoer,), undoes=True)


async def fail(world: World, lease: Lease) -> None:
    await world.execution.fail(lease, failure_class="permanent", category="c", message="m")
    await world.advance(0)


async def undoings(world: World) -> tuple[Lease, ...]:
    return await world.claim(lanes=("undo",), max_tasks=9)


async def test_a_late_process_meets_the_end_of_a_rerun(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It brings the undoing of the first end again, just before that of the second one begins."""
    begin, earlier = calling._begin, list[Any]()

    async def after_a_late_copy(*arguments: Any) -> Any:
        for each in earlier:
            await begin(*each)
        earlier.append(arguments)
        return await begin(*arguments)

    await register(local, lease := await local.leased())
    monkeypatch.setattr(calling, "_begin", after_a_late_copy)
    for _ in range(2):
        await fail(local, lease)
        (undoing,) = await undoings(local)
        await local.execution.complete(undoing)
        await local.advance(1)
        await local.execution.replay(lease.execution_id)
        lease = await local.claim_one()


async def test_a_refused_undoing_is_begun_later(world: World) -> None:
    """Until then, neither the run nor its former undoing can be rerun."""
    await register(world, lease := await world.leased())
    await fail(world, lease)
    (former,) = await undoings(world)
    await fail(world, former)
    await world.execution.replay(lease.execution_id)
    await world.lane.set_state(lane="undo", state="disabled")
    await fail(world, await world.claim_one())
    for each in (lease, former):
        await world.refused(ExecutionNotTerminal, world.execution.replay(each.execution_id))
    await world.lane.set_state(lane="undo", state="active")
    await world.advance(60_000)
    (undoing,) = await undoings(world)
    assert undoing.execution_id != former.execution_id


async def test_a_run_with_many_open_calls_is_kept_for_its_undoing(world: World) -> None:
    await register(world, lease := await world.leased(policy=policy(retention_ms=1)))
    for number in range(70):
        await world.flow.call(lease, name=f"call {number}", members=(member("c"),))
    await fail(world, lease)
    await world.advance(5_000)
    assert await world.state(lease.execution_id) == "failed"


async def test_the_published_limit_of_its_task_holds_no_undoing_back(world: World) -> None:
    await world.publish(policy(quota=KindQuota(max_running=1)))
    await register(world, lease := await world.leased())
    await fail(world, lease)
    await world.leased()
    assert len(await undoings(world)) == 1


async def test_a_submitted_task_registers_nothing_for_a_submitter_that_has_succeeded(world: World) -> None:
    await world.flow.call(top := await world.leased(), name="c", members=(member("c"),))
    await world.flow.call(
        submitter := await world.claim_one(), name="s", members=(member("s"),), outlives=True
    )
    submitted = await world.claim_one()
    await world.execution.complete(submitter)
    await register(world, submitted)
    await fail(world, top)
    assert (await world.describe(top.execution_id)).undoing is None
