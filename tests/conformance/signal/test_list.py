"""signal.list: what a run was told."""

from __future__ import annotations

from msgspec.structs import replace

from tests.conformance.world import World, payload


async def test_list(world: World) -> None:
    """Signals come back as they were sent, in the order in which they were accepted, also after the end."""
    lease = await world.leased()
    for key in ("b", "a"):
        made = await world.suspension.create_waitpoint(lease, key=key)
        await world.signal.deliver(waitpoint_token=made.token, name=f"to {key}", payload=payload(f'"{key}"'))
        world.clock.advance(1)
    await world.execution.complete(lease)
    found = (await world.signal.list(lease.execution_id)).signals
    assert [(each.waitpoint, each.name, each.source, each.payload.data) for each in found] == [
        ("b", "to b", "token", b'"b"'),
        ("a", "to a", "token", b'"a"'),
    ]
    bare = (await world.signal.list(lease.execution_id, without_payloads=True)).signals
    assert bare == tuple(replace(each, payload=payload("null")) for each in found)
