"""`worker.retire_version`: a retired version finishes its runs and leaves new ones to other versions."""

from __future__ import annotations

from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidInput
from tests.conformance.versioned import (
    begun,
    claimed,
    fresh_registry,  # noqa: F401 -- a fixture
    instance,
    start,
)
from tests.conformance.world import World


async def test_it_finishes_its_runs_and_begins_none(world: World) -> None:
    """New runs go to the other version until the retirement is taken back."""
    await start(world, "1", "2")
    old, fresh = await begun(world, "1"), await world.create()
    assert (await world.worker.retire_version(version="1")).retired == ("1",)
    got = [await claimed(world, version) for version in "121"]
    assert got == [[], [fresh], [old]]
    later = await world.create()
    assert await claimed(world, "1") == []
    assert (await world.worker.retire_version(version="1", retired=False)).retired == ()
    assert await claimed(world, "1") == [later]


async def test_it_begins_the_runs_that_no_other_version_takes(world: World) -> None:
    """The other version lacks the task, is retired too, or is gone."""
    await start(world, "1")
    await start(world, "2", kinds=("k",))
    await world.worker.retire_version(version="1")
    dropped, first = await world.create(kind="dropped"), await world.create()
    assert await claimed(world, "1") == [dropped]
    await world.worker.retire_version(version="2")
    assert await claimed(world, "1") == [first]
    await world.worker.retire_version(version="2", retired=False)
    second = await world.create()
    assert await claimed(world, "1") == []
    await world.worker.mark_dead(worker_instance=instance("2"))
    assert await claimed(world, "1") == [second]


async def test_repeats_racers_and_namespaces(world: World) -> None:
    """Each version is listed once, in its own namespace, and the keeper of the list shows nowhere."""
    await world.race(*(world.worker.retire_version(version=version) for version in "1221"))
    assert sorted((await world.worker.retire_version(version="1")).retired) == ["1", "2"]
    assert (await world.worker.retire_version(version="3", namespace="other")).retired == ("3",)
    assert await world.listed() == []


async def test_bounds(world: World) -> None:
    """A version has up to 24 plain characters, and the latest 100 retirements are kept."""
    for version in ("v" * 25, "a b", "a:b"):
        await world.refused(InvalidInput, world.worker.retire_version(version=version))
    names = [f"{number:024}" for number in range(limits.VERSIONS_RETIRED_MAX + 1)]
    replies = [await world.worker.retire_version(version=name) for name in names]
    assert (replies[-2].retired, replies[-1].retired) == (tuple(names[:-1]), tuple(names[1:]))
