"""schedule.trigger: a run now."""

from __future__ import annotations

from flowfabric.backends.composed import schedule as composed
from flowfabric.contract.errors import InvalidInput, LaneNotAccepting, ScheduleBusy, ScheduleNotFound
from tests.conformance.schedule.nightly import MINUTE_MS, finish, runs, schedule, take
from tests.conformance.world import World, lost, payload, won


async def test_a_run_at_once(world: World) -> None:
    """It begins now with what the schedule gives its runs, also when that is paused, and is its last run."""
    await schedule(world, input=payload("5"), catch_up="none")
    await world.schedule.pause(name="nightly")
    started = await world.schedule.trigger(name="nightly")
    lease = await take(world)
    assert lease.execution_id == started.execution_id and lease.input == payload("5")
    seen = await world.schedule.describe(name="nightly")
    assert seen.last_run.execution_id == started.execution_id and seen.last_run.at_ms == world.now_ms
    await finish(world, lease)
    await world.schedule.resume(name="nightly")
    await world.advance(7 * MINUTE_MS)
    assert await runs(world) == ["08:53 completed", "09:00 waiting"]


async def test_the_same_key_is_the_same_run(world: World) -> None:
    """Repeated with its key a trigger starts nothing new, also at another time; without one it does."""
    await schedule(world, overlap="allow")
    first = await world.schedule.trigger(name="nightly", idempotency_key="a")
    world.clock.advance(5)
    assert await world.schedule.trigger(name="nightly", idempotency_key="a") == first
    assert await world.schedule.trigger(name="nightly") != first
    assert len(await world.listed()) == 2


async def test_while_the_last_run_goes_on(world: World) -> None:
    """It is refused, cancels that run, or begins beside it, as the schedule or the caller says."""
    await schedule(world)
    first = await world.schedule.trigger(name="nightly")
    await world.refused(ScheduleBusy, world.schedule.trigger(name="nightly"), execution_id=first.execution_id)
    await world.schedule.trigger(name="nightly", beside=True)
    assert len(await world.claim(max_tasks=5)) == 2
    await schedule(world, overlap="cancel")
    await world.schedule.trigger(name="nightly")
    assert [each[6:] for each in await runs(world)] == ["cancelled", "cancelled", "waiting"]


async def test_two_at_once(world: World) -> None:
    """Of two that race, one begins, and nothing is left of the other."""
    await schedule(world)
    outcomes = await world.race(*(world.schedule.trigger(name="nightly") for _ in range(3)))
    assert len(won(outcomes)) == 1 and lost(outcomes) == ["schedule_busy"] * 2
    await world.advance(0)
    assert await world.listed() == [won(outcomes)[0].execution_id]


async def test_refusals(world: World) -> None:
    """An unknown name is not found; a lane may take nothing in."""
    await world.refused(ScheduleNotFound, world.schedule.trigger(name="nightly"))
    await schedule(world)
    await world.refused(InvalidInput, world.schedule.trigger(name="nightly", idempotency_key=""))
    await world.lane.set_state(lane="default", state="disabled")
    await world.refused(LaneNotAccepting, world.schedule.trigger(name="nightly"))


async def test_a_trigger_just_before_the_start_of_an_instant(local: World, monkeypatch) -> None:
    """The instant's run is created already. It waits for the triggered one."""
    await schedule(local)
    create_held = composed.create_held

    async def trigger_first(*args):
        monkeypatch.setattr(composed, "create_held", create_held)
        await local.schedule.trigger(name="nightly")
        return await create_held(*args)

    monkeypatch.setattr(composed, "create_held", trigger_first)
    await local.advance(7 * MINUTE_MS)
    for _ in range(2):
        (lease,) = await local.claim(max_tasks=5)
        await finish(local, lease)
        await local.advance(0)
