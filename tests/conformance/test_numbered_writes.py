"""A holder may number its writes. Nothing that follows a lost one is accepted."""

from __future__ import annotations

from msgspec.structs import replace

from flowfabric.contract.conditions import Single
from flowfabric.contract.errors import InvalidInput, StaleLease
from flowfabric.contract.step import StepDone
from flowfabric.contract.write_numbers import RANGES_MAX
from tests.conformance.flow.building import member
from tests.conformance.world import World

STEPS = (StepDone(name="a"),)


def writes_of(world: World) -> list:
    return [
        (world.step.store, {"steps": STEPS}),
        (world.suspension.create_waitpoint, {"key": "k"}),
        (world.flow.call, {"name": "c", "members": (member("c"),)}),
        (world.flow.call, {"name": "undo", "members": (member("undo"),), "undoes": True}),
        (world.step.restart, {}),
    ]


async def test_each_write_is_noted(world: World) -> None:
    """So is its repetition under another number, which changes nothing else."""
    lease, number = await world.leased(), 0
    for call, fields in writes_of(world):
        for _ in range(2):
            fence = replace(lease.fence, write=number + 1, after=f"1-{number}" if number else "")
            await call(lease, fence=fence, **fields)
            number += 1
    for _ in range(2):
        await world.execution.complete(lease, fence=replace(lease.fence, after=f"1-{number}"))
    assert await world.state(lease.execution_id) == "completed"


async def test_nothing_follows_a_lost_write(world: World) -> None:
    """The lease goes on, and ends once that write has come."""
    lease = await world.leased()
    for number in (3, 1):
        await world.step.store(lease, fence=replace(lease.fence, write=number), steps=STEPS)
    fence = replace(lease.fence, write=4, after="1-3")
    for call, fields in (
        *writes_of(world),
        (world.execution.complete, {}),
        (world.execution.fail, {}),
        (world.execution.delay, {"delay_until_ms": 0}),
        (world.execution.wait_children, {}),
        (world.suspension.suspend, {"condition": Single(waitpoint="k")}),
        (world.lease.release, {}),
    ):
        await world.refused(StaleLease, call(lease, fence=fence, **fields), kept_writes="1-1,3-3")
    await world.step.store(lease, fence=replace(lease.fence, write=2), steps=STEPS)
    await world.execution.complete(lease, fence=fence)


async def test_each_lease_has_its_own_numbers(world: World) -> None:
    """Also within one attempt."""
    lease = await world.leased()
    await world.step.store(lease, fence=replace(lease.fence, write=1), steps=STEPS)
    await world.execution.delay(lease, delay_until_ms=0)
    await world.advance(0)
    lease = await world.claim_one()
    fence = replace(lease.fence, after="1-1")
    await world.refused(StaleLease, world.execution.complete(lease, fence=fence), kept_writes="")


async def test_malformed_numbers(world: World) -> None:
    """They are refused as input."""
    lease = await world.leased()
    await world.step.store(lease, fence=replace(lease.fence, write=1), steps=STEPS)
    most = ",".join(["1-1"] * RANGES_MAX)
    await world.step.store(lease, fence=replace(lease.fence, after=most), steps=STEPS)
    for fields in (
        {"write": -1},
        {"write": 10**9},
        {"after": "1"},
        {"after": "1-1,"},
        {"after": f"{most},1-1"},
    ):
        await world.refused(
            InvalidInput, world.step.store(lease, fence=replace(lease.fence, **fields), steps=STEPS)
        )
