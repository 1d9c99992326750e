"""worker.listen: an instance hears at once of the leases that it loses."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.deadlines import within
from tests.conformance.world import PATIENCE_S, World


@pytest.mark.parametrize("end", ["cancel", "deadline", "fail", "revoke"])
async def test_what_somebody_else_ends_is_told(world: World, end: str) -> None:
    """Whoever waits is answered when a lease is taken from it, and each is told once.

    Acceptance: lost-leases-are-told
    """
    lease = await world.leased("w")
    # The first call subscribes, which takes a while on a busy server.
    assert (await world.worker.listen(worker_instance="w-1")).lost == ()
    waiting = asyncio.ensure_future(world.worker.listen(worker_instance="w-1", wait_ms=20_000))
    await asyncio.sleep(0.05)  # sleeps: it is to wait before anything happens
    assert not waiting.done()
    match end:
        case "deadline":
            await world.execution.set_deadline(lease.execution_id, deadline_at_ms=world.now_ms + 1)
            await world.advance(1)
        case "revoke":
            await world.lease.revoke(lease.execution_id)
        case _:
            await world.call(f"execution.{end}", lease.execution_id, source="operator_override")
    async with within(PATIENCE_S):
        assert (await waiting).lost == (lease.execution_id,)
    assert (await world.worker.listen(worker_instance="w-1")).lost == ()


async def test_what_was_lost_before_is_told(world: World) -> None:
    """An instance that asks a moment later misses nothing, and hears of nobody else's leases."""
    lease = await world.leased("w")
    await world.leased("x")
    assert (await world.worker.listen(worker_instance="w-1")).lost == ()
    await world.execution.cancel(lease.execution_id, source="operator_override")
    async with within(PATIENCE_S):  # it is told beside the cancel
        while not (told := (await world.worker.listen(worker_instance="w-1", wait_ms=100)).lost):
            pass
    assert told == (lease.execution_id,)
    assert (await world.worker.listen(worker_instance="x-1")).lost == ()
    assert (await world.worker.listen(worker_instance="w-1", namespace="other")).lost == ()


async def test_what_the_worker_ends_itself_is_no_loss(world: World) -> None:
    """Its own reports are not told, nor the end of what nobody has."""
    await world.execution.complete(await world.leased("w"))
    await world.execution.cancel(await world.create(), source="operator_override")
    assert (await world.worker.listen(worker_instance="w-1", wait_ms=50)).lost == ()
