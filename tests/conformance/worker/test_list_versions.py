"""`worker.list_versions`: the live workers and the unfinished runs of each version."""

from __future__ import annotations

import pytest

from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.versions import VersionInfo
from tests.conformance.versioned import (
    begun,
    claim,
    fresh_registry,  # noqa: F401 -- a fixture
    instance,
    start,
)
from tests.conformance.world import World


@pytest.mark.every_store
async def test_workers_and_runs_are_counted(world: World) -> None:
    """A run counts for the version that ran it last, also after another version's claim and after its workers' end."""
    assert (await world.worker.list_versions()).versions == ()
    await start(world, "1", "2", "3")
    await start(world, "2", worker_instance="other:v-2:17-9f")
    await start(world, "2", worker_instance="leaving:v-2", draining=True)
    await begun(world, "1"), await begun(world, "1"), await world.create(), await world.create()
    done, _ = await claim(world, "2")
    await world.execution.complete(done)
    await world.create()
    await world.worker.mark_dead(worker_instance=instance("1"))
    await world.worker.retire_version(version="3")
    assert (await world.worker.list_versions()).versions == (
        VersionInfo(version="1", workers=0, retired=False, runs=2, running=0),
        VersionInfo(version="2", workers=2, retired=False, runs=1, running=1, sole_tasks=("*",)),
        VersionInfo(version="3", workers=1, retired=True, runs=0, running=0),
    )
    assert (await world.worker.list_versions(namespace="other")).versions == ()


async def test_pages_add_up(world: World) -> None:
    """Each run is counted on one page."""
    for _ in range(5):
        await begun(world, "1")
    found = await world.pages("worker.list_versions", "versions", limit=2)
    assert [each.runs for each in found] == [2, 2, 1]


async def test_a_foreign_cursor_is_refused(world: World) -> None:
    """A cursor comes from the page before."""
    await world.refused(InvalidInput, world.worker.list_versions(cursor="no cursor"))


async def test_tasks_that_only_one_version_takes(world: World) -> None:
    """Another app, another queue and a retired version replace nothing."""
    await start(world, "1", kinds=("order", "refund", "ship"))
    await start(world, "2", kinds=("order", "send"))
    await start(world, "3", kinds=("refund",), lanes=("other",))
    await start(world, "4", kinds=("ship",))
    await world.worker.retire_version(version="4")
    assert (await world.worker.list_versions()).versions[0].sole_tasks == ("refund", "ship")
