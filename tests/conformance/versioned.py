"""Workers with versions, and their runs, for the tests of versions."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric.backends.composed import versions
from flowfabric.contract.lease import Lease
from tests.conformance.world import World

LIVENESS_MS = 60_000


@pytest.fixture(autouse=True)
def fresh_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have claims read the registry each time: the test's clock does not age what a process remembers."""
    monkeypatch.setattr(versions, "FRESH_S", 0.0)


def instance(version: str) -> str:
    """Name the worker of a version."""
    return f"w:v-{version}"


async def start(world: World, *names: str, **fields: Any) -> None:
    """Register a worker of each version."""
    for version in names:
        given = {"worker_instance": instance(version), "lanes": ("default",), **fields}
        await world.worker.register(worker_id="w", liveness_ttl_ms=LIVENESS_MS, **given)


async def claim(world: World, version: str, **fields: Any) -> tuple[Lease, ...]:
    """Claim as the worker of a version."""
    return await world.claim(**{"worker_instance": instance(version), "max_tasks": 10, **fields})


async def claimed(world: World, version: str, **fields: Any) -> list[str]:
    """Claim as the worker of a version, and name the runs."""
    return [lease.execution_id for lease in await claim(world, version, **fields)]


async def pause(world: World, *leases: Lease, **fields: Any) -> None:
    """Interrupt runs, and let them be claimed again."""
    for lease in leases:
        await world.execution.delay(lease, delay_until_ms=world.now_ms + 1, **fields)
    await world.advance(1)


async def begun(world: World, version: str, **fields: Any) -> str:
    """Create a run that a version has begun and that can be claimed again. It has the highest priority so far."""
    run = await world.create(priority=world.now_ms % 1_000, **fields)
    required = fields["policy"].routing_requirements if "policy" in fields else None
    capabilities = required.required_capabilities if required else ()
    (lease,) = await claim(world, version, max_tasks=1, capabilities=capabilities)
    assert lease.execution_id == run
    await pause(world, lease)
    return run
