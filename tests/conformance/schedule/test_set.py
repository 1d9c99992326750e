"""schedule.set: a schedule by name, created or changed; its runs follow the clock."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any
from zoneinfo import available_timezones

import pytest

from flowfabric.backends.composed import schedule as composed
from flowfabric.contract import limits
from flowfabric.contract.errors import (
    Forbidden,
    InvalidInput,
    InvalidPolicy,
    InvalidTagKey,
    ScheduleLimitExceeded,
    Unavailable,
)
from flowfabric.contract.schedule import NAME_TAG, CatchUp, Overlap
from flowfabric.contract.states import PublicState
from flowfabric.rules.view import View
from tests.conformance.schedule.nightly import DAY_MS, HOUR_MS, MINUTE_MS, finish, runs, schedule, take
from tests.conformance.world import World, payload, policy


async def test_each_instant_has_a_run(world: World) -> None:
    """At its instant a run is created with what the schedule gives it; it is listed like any execution."""
    made = await world.schedule.set(
        name="nightly",
        kind="report",
        expression="0 6 * * *",
        timezone="Europe/Berlin",
        input=payload('{"pages":3}'),
        lane="slow",
        priority=7,
        tags={"app.team": "a"},
        policy=policy(max_replay_count=2),
        fairness_key="acme",
        weight=2.0,
    )
    assert made.status == "created" and not await world.listed()
    first_ms, second_ms, *_ = made.schedule.next_at_ms
    assert second_ms - first_ms == DAY_MS
    assert await world.advance(first_ms - world.now_ms - 1) == 0
    assert await world.advance(1) == 1 and await world.advance(0) == 0
    (execution_id,) = await world.listed()
    seen = await world.describe(execution_id)
    assert (seen.lane, seen.kind, seen.priority, seen.creator) == ("slow", "report", 7, "schedule")
    assert (seen.fairness_key, seen.weight) == ("acme", 2.0)
    assert seen.tags == {
        "app.team": "a",
        "schedule.name": "nightly",
        "schedule.at": "2025-10-10T06:00:00+02:00",
    }
    assert seen.policy.max_replay_count == 2 and seen.created_at_ms == first_ms
    lease = await world.claim_one(lanes=("slow",))
    assert lease.input == payload('{"pages":3}')
    await finish(world, lease)
    await world.advance(second_ms - world.now_ms)
    assert (await world.claim_one(lanes=("slow",))).execution_id != execution_id


async def test_the_zone_of_the_machine_is_stored_by_its_name(world: World) -> None:
    """`localtime` is another zone on another machine; who sets it again changes nothing."""
    made = await schedule(world, timezone="localtime")
    assert made.timezone in available_timezones()
    assert (
        await world.schedule.set(name="nightly", kind="k", expression="0 * * * *", timezone="LocalTime")
    ).status == "unchanged"


@pytest.mark.every_store
async def test_its_runs_name_its_author(world: World) -> None:
    """A caller that may not change schedules can create one, and set the same again."""
    says: dict[str, Any] = {"name": "hourly", "kind": "report", "expression": "1h"}
    assert (await world.schedule.set(**says, actor="ann", may_change=False)).schedule.set_by == "ann"
    assert (await world.schedule.set(**says, actor="ben", may_change=False)).schedule.set_by == "ann"
    await world.refused(
        Forbidden, world.schedule.set(**{**says, "kind": "other"}, actor="ben", may_change=False)
    )
    await world.advance(HOUR_MS)
    (execution_id,) = await world.listed()
    seen = await world.describe(execution_id)
    assert (seen.kind, seen.creator) == ("report", "ann")


async def test_setting_it_again(world: World) -> None:
    """The same again changes nothing; another input counts for the next run, another time from now on."""
    await schedule(world)
    again = await world.schedule.set(name="nightly", kind="k", expression="0 * * * *")
    assert again.status == "unchanged"
    await world.advance(5 * MINUTE_MS)
    changed = await world.schedule.set(name="nightly", kind="k", expression="0 * * * *", input=payload("2"))
    assert changed.status == "changed" and changed.schedule.created_at_ms < changed.schedule.changed_at_ms
    await world.advance(HOUR_MS)
    assert (await take(world)).input == payload("2")
    await world.schedule.set(name="nightly", kind="k", expression="every 5m")
    (first_ms, *_) = (await world.schedule.describe(name="nightly")).next_at_ms
    assert 0 < first_ms - world.now_ms <= 5 * MINUTE_MS


async def test_an_earlier_run_in_the_way(world: World) -> None:
    """While the last run goes on, an instant is skipped, waits, cancels it, or does not mind."""
    for overlap, then, finally_ in (
        ("skip", ["09:00 active"], ["09:00 completed"]),
        ("queue", ["09:00 active"], ["09:00 completed", "10:00 waiting"]),
        ("cancel", ["09:00 cancelled", "10:00 waiting"], ["09:00 cancelled", "10:00 waiting"]),
        ("allow", ["09:00 active", "10:00 waiting"], ["09:00 completed", "10:00 waiting"]),
    ):
        name = f"it-{overlap}"
        at_ms = world.now_ms
        await schedule(world, name, overlap=overlap, lane=overlap)
        await world.advance(10 * MINUTE_MS)
        lease = await world.claim_one(lanes=(overlap,), lease_ttl_ms=5 * HOUR_MS)
        await world.advance(HOUR_MS)
        assert [each[6:] for each in await runs(world, name)] == [each[6:] for each in then], overlap
        if overlap != "cancel":
            await finish(world, lease)
        assert [each[6:] for each in await runs(world, name)] == [each[6:] for each in finally_], overlap
        seen = await world.schedule.describe(name=name)
        assert (seen.skipped_at_ms is not None) == (overlap == "skip")
        await world.schedule.delete(name=name)
        await world.advance(at_ms + DAY_MS - world.now_ms)


async def test_a_queue_runs_in_order(world: World) -> None:
    """Instants that wait are run one after the other, the earliest first, each once."""
    await schedule(world, overlap="queue")
    await world.advance(HOUR_MS)
    lease = await world.claim_one(lease_ttl_ms=DAY_MS)
    for _ in range(3):
        await world.advance(HOUR_MS)
    assert len((await world.schedule.describe(name="nightly")).queued_at_ms) == 3
    for _ in range(3):
        await finish(world, lease)
        lease = await take(world)
    await finish(world, lease)
    assert not await world.claim()
    assert await runs(world) == ["09:00 completed", "10:00 completed", "11:00 completed", "12:00 completed"]


@pytest.mark.every_store
async def test_after_a_long_pause_of_all_servers(world: World) -> None:
    """Of many instants that passed none is made up for, the latest, or the latest hundred in order."""
    for catch_up in CatchUp:
        await schedule(world, catch_up, catch_up=catch_up, overlap="allow", lane=catch_up)
    await world.advance(30 * DAY_MS)
    assert await runs(world, "none") == []
    assert await runs(world, "latest") == ["08:00 waiting"]
    found = await world.pages("execution.list", "executions", tag="schedule.name=all")
    instants = sorted(info.tags["schedule.at"] for info in found)
    assert len(instants) == len(set(instants)) == limits.SCHEDULE_CATCH_UP_MAX
    assert instants[-1] == "2025-11-08T08:00:00+00:00" and instants[0] == "2025-11-04T05:00:00+00:00"
    await world.advance(7 * MINUTE_MS)
    assert await runs(world, "none") == ["09:00 waiting"]


async def test_all_of_them_one_after_the_other(world: World) -> None:
    """What is made up for does not overlap unless it may."""
    await schedule(world, catch_up="all")
    await world.advance(4 * HOUR_MS)
    for _ in range(4):
        await finish(world, await take(world))
    assert not await world.claim()
    assert await runs(world) == ["09:00 completed", "10:00 completed", "11:00 completed", "12:00 completed"]


async def test_many_at_once(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many set schedules in one moment, and all are there; those due together start and end in a few decisions."""
    views: list[object] = []

    class Counted(View):
        def __init__(self, *arguments: Any) -> None:
            views.append(self)
            super().__init__(*arguments)

    many = 70
    await asyncio.gather(*(schedule(world, f"customer-{number}") for number in range(many)))
    monkeypatch.setattr("flowfabric.rules.view.View", Counted)
    await world.advance(HOUR_MS)
    leases = await world.claim(max_tasks=2 * many)
    assert len({lease.tags[NAME_TAG] for lease in leases}) == len(leases) == many
    await asyncio.gather(*map(world.execution.complete, leases))
    await world.advance(0)
    assert len(views) < many, "each decides about many"
    listed = await world.pages("schedule.list", "schedules")
    assert [each.last_run.public_state for each in listed] == [PublicState.COMPLETED] * many


async def test_a_lane_that_takes_nothing_in(world: World) -> None:
    """While a run cannot be created the schedule says why, and it begins soon after it can be."""
    await world.lane.set_state(lane="default", state="draining")
    await schedule(world)
    await world.advance(HOUR_MS)
    seen = await world.schedule.describe(name="nightly")
    assert "default" in seen.problem and len(seen.queued_at_ms) == 1
    assert await world.advance(1_000) == 0
    await world.lane.set_state(lane="default", state="active")
    await world.advance(limits.SCHEDULE_RETRY_MS)
    assert await runs(world) == ["09:00 waiting"]
    await world.worker.register(
        worker_id="w", worker_instance="a", lanes=("default",), kinds=("k",), liveness_ttl_ms=60_000
    )
    assert not (await world.schedule.describe(name="nightly")).problem


async def test_a_run_that_is_replayed(world: World) -> None:
    """A run that runs again is in the way like any other, and its new end is the schedule's latest news."""
    await schedule(world)
    await world.advance(HOUR_MS)
    lease = await take(world)
    await finish(world, lease)
    await world.execution.replay(lease.execution_id)
    await world.advance(HOUR_MS)
    assert await runs(world) == ["09:00 waiting"]
    await world.execution.fail(await take(world), failure_class="permanent", category="c", message="m")
    await world.advance(0)
    last = (await world.schedule.describe(name="nightly")).last_run
    assert last.execution_id == lease.execution_id and last.public_state == "failed"


async def test_instants_race(world: World) -> None:
    """However many settle a schedule at once, its instant has one run."""
    from flowfabric.engine.timers import run_due

    for number in range(5):
        await schedule(world, f"s{number}")
    world.clock.advance(HOUR_MS)
    await world.race(*(run_due(world.backend) for _ in range(4)))
    for number in range(5):
        assert await runs(world, f"s{number}") == ["09:00 waiting"]


@pytest.mark.parametrize("is_created", [False, True])
async def test_the_starting_process_dies(
    world: World, monkeypatch: pytest.MonkeyPatch, is_created: bool
) -> None:
    """Before or after the run was created: others take over soon, and the instant has one run."""
    create = composed.create_held

    async def dies(*arguments: Any) -> Any:
        if is_created:
            await create(*arguments)
        raise Unavailable("it was killed")

    await schedule(world)
    with monkeypatch.context() as patched:
        patched.setattr(composed, "create_held", dies)
        await world.advance(HOUR_MS)
    assert await runs(world) == (["09:00 delayed"] if is_created else [])
    await world.advance(limits.SCHEDULE_STARTED_WITHIN_MS)
    assert await runs(world) == ["09:00 waiting"]
    await finish(world, await take(world))
    assert not await world.claim()


@pytest.mark.parametrize("by", ["trigger", "clock"])
async def test_a_run_that_nothing_begins_expires(
    world: World, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    """It is revived when the trigger is repeated, or the schedule resumed."""
    create = composed.create_held

    async def dies(*arguments: Any) -> Any:
        await create(*arguments)
        raise Unavailable("it was killed")

    await schedule(world, expression="0 9 * * *" if by == "clock" else "0 3 * * *")
    with monkeypatch.context() as patched, suppress(Unavailable):
        patched.setattr(composed, "create_held", dies)
        await (
            world.advance(HOUR_MS)
            if by == "clock"
            else world.schedule.trigger(name="nightly", idempotency_key="a")
        )
    await world.schedule.pause(name="nightly")
    await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)
    assert [each[6:] for each in await runs(world)] == ["expired"]
    await world.schedule.resume(name="nightly")
    if by == "trigger":
        await world.schedule.trigger(name="nightly", idempotency_key="a")
    await world.advance(0)
    lease = await take(world)
    await finish(world, lease)
    assert [each[6:] for each in await runs(world)] == ["completed"]
    await world.execution.replay(lease.execution_id)
    await world.advance(limits.FLOW_WRITTEN_WITHIN_MS)
    assert [each[6:] for each in await runs(world)] == ["waiting"]


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"expression": "0 25 * * *"}, '"25" is no hour'),
        ({"expression": "* * *"}, "has 3"),
        ({"expression": "0 0 30 feb *"}, "there is no 30."),
        ({"timezone": "Europe/Berln"}, "did you mean Europe/Berlin?"),
        ({"expression": "999ms"}, "one second"),
        ({"expression": "x" * 257}, "at most 256 bytes"),
        ({"name": "a b"}, "name"),
        ({"kind": ""}, "kind"),
        ({"namespace": "{}"}, "namespace"),
        ({"overlap": Overlap.CANCEL, "catch_up": CatchUp.ALL}, "catch_up=latest"),
        ({"priority": 2**40}, "priority"),
    ],
)
async def test_what_is_malformed(world: World, fields: dict[str, object], said: str) -> None:
    """A schedule that cannot work is refused with the fault."""
    given = {"name": "nightly", "kind": "k", "expression": "@daily", **fields}
    assert said in (await world.refused(InvalidInput, world.schedule.set(**given))).message


async def test_what_its_runs_could_not_have(world: World) -> None:
    """Tags and policies are checked when they are set, not at night."""
    given = {"name": "nightly", "kind": "k", "expression": "@daily"}
    await world.refused(InvalidTagKey, world.schedule.set(**given, tags={"A": "b"}))
    await world.refused(InvalidPolicy, world.schedule.set(**given, policy=policy(max_replay_count=-1)))
    tags = {f"a.b{number}": "" for number in range(limits.TAGS_MAX - 1)}
    await world.refused(InvalidInput, world.schedule.set(**given, tags=tags))
    tags.popitem()
    await world.schedule.set(**given, tags=tags)


async def test_too_many(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A namespace has a bound; those there are can still be changed, and others have their own."""
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 2)
    await schedule(world, "a")
    await schedule(world, "b")
    await world.refused(ScheduleLimitExceeded, schedule(world, "c"))
    await schedule(world, "b", kind="other")
    await schedule(world, "c", namespace="elsewhere")
    await world.schedule.delete(name="a")
    await schedule(world, "c")


async def test_a_new_timetable_has_no_instants_before_it(world: World) -> None:
    await world.advance(HOUR_MS - world.now_ms % HOUR_MS + 1)
    await schedule(world, catch_up=CatchUp.ALL)
    await world.advance(30 * MINUTE_MS)
    await schedule(world, catch_up=CatchUp.ALL, expression="* * * * *")
    await world.advance(0)
    assert await runs(world) == []
    await world.advance(MINUTE_MS)
    assert len(await runs(world)) == 1


@pytest.mark.parametrize(("overlap", "count"), [(Overlap.SKIP, 1), (Overlap.ALLOW, 2)])
async def test_a_rerun_counts_as_an_overlap(world: World, overlap: Overlap, count: int) -> None:
    await schedule(world, overlap=overlap)
    await world.advance(HOUR_MS - world.now_ms % HOUR_MS)
    await finish(world, lease := await take(world))
    await world.execution.replay(lease.execution_id)
    await world.advance(0)
    await world.advance(HOUR_MS)
    assert len(await runs(world)) == count
