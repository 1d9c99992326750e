"""schedule.publish: what an app's code says of its schedules."""

from __future__ import annotations

import pytest

from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.ids import Kind
from flowfabric.contract.schedule import Overlap, TaskSchedule
from tests.conformance.schedule.nightly import HOUR_MS, finish, runs, schedule, take
from tests.conformance.world import World


def said(kind: str, expression: str = "0 * * * *") -> TaskSchedule:
    """Return a schedule as the code of an app has it."""
    return TaskSchedule(kind=Kind(kind), expression=expression)


async def test_code_updates_by_name(world: World) -> None:
    """A new version of the code changes its schedules, removes those it has no more, and leaves others alone."""
    await schedule(world, "c", kind="c")
    kinds = ("a", "b", "c")
    first = await world.schedule.publish(publisher="app", kinds=kinds, schedules=(said("a"), said("b")))
    assert first.created == ("a", "b")
    again = await world.schedule.publish(publisher="app", kinds=kinds, schedules=(said("a"), said("b")))
    assert (again.created, again.changed, again.removed) == ((), (), ())
    later = await world.schedule.publish(
        publisher="app", kinds=kinds, schedules=(said("b", expression="@daily"),)
    )
    assert (later.changed, later.removed) == (("b",), ("a",))
    assert [each.name for each in (await world.schedule.list()).schedules] == ["b", "c"]
    await world.schedule.publish(publisher="another", kinds=("z",))
    assert len((await world.schedule.list()).schedules) == 2


async def test_an_operators_pause_survives(world: World) -> None:
    """What an operator has paused stays so when workers publish it again, also with another time."""
    published = {"publisher": "app", "kinds": ("a",)}
    await world.schedule.publish(**published, schedules=(said("a"),))
    await world.schedule.pause(name="a", actor="ada")
    later = await world.schedule.publish(**published, schedules=(said("a", expression="30 * * * *"),))
    assert (later.changed, later.paused) == (("a",), ("a",))
    await world.advance(2 * HOUR_MS)
    assert await runs(world, "a") == []
    seen = await world.schedule.describe(name="a")
    assert (seen.expression, seen.is_paused, seen.paused_by) == ("30 * * * *", True, "ada")


async def rename(world: World, **fields: Overlap) -> None:
    """Publish the code in which task `a` is called `b`."""
    renamed = TaskSchedule(kind=Kind("b"), expression="0 * * * *", **fields)
    for _ in range(2):
        await world.schedule.publish(
            publisher="app", kinds=("a", "b"), schedules=(renamed,), renamed={"a": "b"}
        )
        assert [each.name for each in (await world.schedule.list()).schedules] == ["b"]


async def test_a_pause_survives_a_renaming(world: World) -> None:
    """The schedule of a renamed task stays paused, and makes up for the pause afterwards."""
    await world.schedule.publish(publisher="app", kinds=("a",), schedules=(said("a"),))
    await world.schedule.pause(name="a", actor="ada")
    await world.advance(HOUR_MS)
    await rename(world)
    assert (await world.schedule.describe(name="b")).paused_by == "ada"
    await world.schedule.resume(name="b")
    await world.advance(0)
    assert (await runs(world, "a"), await runs(world, "b")) == ([], ["09:00 waiting"])
    assert (await take(world)).kind == "b"


async def test_a_run_from_before_a_renaming_is_waited_for(world: World) -> None:
    """The next run does not begin beside it, and begins at its end."""
    await world.schedule.publish(publisher="app", kinds=("a",), schedules=(said("a"),))
    await world.advance(HOUR_MS)
    await rename(world, overlap=Overlap.QUEUE)
    await world.advance(HOUR_MS)
    assert await runs(world, "b") == []
    await finish(world, await take(world))
    assert (await runs(world, "a"), await runs(world, "b")) == (["09:00 completed"], ["10:00 waiting"])


FORMER = {"publisher": "app", "kinds": ("a",), "schedules": (said("a"),)}
LATER = {"publisher": "app", "kinds": ("a", "b"), "schedules": (said("b"),), "renamed": {"a": "b"}}


@pytest.mark.parametrize("order", ["ba", "aba", "abab", "bbaa"])
async def test_former_and_later_code_share_one_schedule(world: World, order: str) -> None:
    """The code that has started last names it, as in a canary or a rollback. Its pause stays."""
    for number, name in enumerate(order):
        await world.schedule.publish(**(FORMER if name == "a" else LATER))
        if not number:
            await world.schedule.pause(name=name, actor="ada")
        found = (await world.schedule.list()).schedules
        assert [(each.name, each.kind, each.paused_by) for each in found] == [(name, name, "ada")]


async def test_former_and_later_code_start_at_once(world: World) -> None:
    """Each time has one run, whichever of them is faster."""
    for hour in range(1, 4):
        await world.race(
            *(world.schedule.publish(**each) for each in (LATER, FORMER, LATER, FORMER)[hour - 1 :])
        )
        await world.advance(HOUR_MS)
        await finish(world, await take(world))
        assert len(await runs(world, "a") + await runs(world, "b")) == hour


async def test_a_former_name_is_used_for_another_task(world: World) -> None:
    """Code that has both tasks gets both schedules."""
    await world.schedule.publish(**LATER)
    both = await world.schedule.publish(publisher="app", kinds=("a", "b"), schedules=(said("a"), said("b")))
    assert both.created == ("a",)
    assert [each.name for each in (await world.schedule.list()).schedules] == ["a", "b"]


async def test_a_former_name_is_free_once_the_task_has_given_it_up(world: World) -> None:
    """Another app may use it then."""
    await world.schedule.publish(**LATER)
    await world.schedule.publish(publisher="app", kinds=("b",), schedules=(said("b"),))
    assert (await world.schedule.publish(**FORMER | {"publisher": "another"})).created == ("a",)
    assert [each.name for each in (await world.schedule.list()).schedules] == ["a", "b"]


async def test_an_operators_schedule_is_not_renamed(world: World) -> None:
    """A schedule that only shares the former name stays."""
    await schedule(world, "a")
    await world.schedule.publish(
        publisher="app", kinds=("a", "b"), schedules=(said("b"),), renamed={"a": "b"}
    )
    assert [each.name for each in (await world.schedule.list()).schedules] == ["a", "b"]


async def test_without_any(world: World) -> None:
    """An app without schedules publishes that, too."""
    nothing = await world.schedule.publish(publisher="app", kinds=("a",))
    assert not nothing.created and not nothing.removed


@pytest.mark.parametrize(
    "fields",
    [
        {"schedules": (said("z"),)},
        {"schedules": (said("a", expression="never"),)},
        {"kinds": ()},
        {"renamed": {"z": "a"}},
        {"schedules": (said("a"),), "renamed": {"a": "a"}},
        {"publisher": ""},
    ],
)
async def test_what_is_malformed(world: World, fields: dict[str, object]) -> None:
    """Schedules that are not the app's own are refused, and so are those that cannot work."""
    await world.refused(
        InvalidInput, world.schedule.publish(**{"publisher": "app", "kinds": ("a",), **fields})
    )
