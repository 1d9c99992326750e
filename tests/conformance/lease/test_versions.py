"""Claims of workers with versions: a run stays with its version while that has a live worker for it."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from flowfabric.backends import losses
from flowfabric.backends.composed import versions
from flowfabric.contract import limits
from flowfabric.contract.errors import OutcomeUnknown, ResourceExhausted, RouteLimitExceeded, Unavailable
from flowfabric.contract.lease import CALLER_GONE
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.versions import OTHER_CODE, OTHER_INPUT
from flowfabric.rules.version import RECOVERY_MS
from tests.conformance.flow.building import member
from tests.conformance.versioned import (
    LIVENESS_MS,
    begun,
    claim,
    claimed,
    fresh_registry,  # noqa: F401 -- a fixture
    instance,
    pause,
    start,
)
from tests.conformance.world import PATIENCE_S, TTL_MS, World, case, payload, policy, requiring, retrying

pytestmark = pytest.mark.every_store


async def test_a_run_stays_with_its_version(world: World) -> None:
    """Each version gets its own runs and new ones. Another version leases a run once at most, and never sees it."""
    await start(world, "1", "2")
    old, new = await begun(world, "1", input=payload("7")), await begun(world, "2")
    fresh = await world.create()
    assert await claimed(world, "2") == [new, fresh]
    for _ in range(3):
        assert await claimed(world, "2") == []
        (lease,) = await claim(world, "1")
        assert (lease.execution_id, lease.input, lease.version) == (old, payload("7"), "1")
        assert (lease.attempt_index, lease.retry_count) == (0, 0)
        await world.lease.renew(lease)
        await pause(world, lease)
    history = await world.history(old)
    assert [event.name.value for event in history if event.worker_instance == instance("2")] == [
        "acquired",
        "released",
    ]
    assert (await world.describe(old)).required_capabilities == ()
    (lease,) = await claim(world, "1")
    await world.execution.complete(lease)
    assert (await world.execution.read_info(old)).version == "1"


async def test_retries_and_lost_leases_stay_too(world: World) -> None:
    """A retry, an expired lease and a released one go on with the version, and each counts once."""
    await start(world, "1", "2")
    runs = [await world.create(policy=retrying(delay_ms=1), priority=9 - at) for at in range(3)]
    failing, _, released = await claim(world, "1")
    await world.execution.fail(failing, failure_class="transient", category="c", message="m")
    await world.lease.release(released)
    await world.advance(TTL_MS)
    assert await claimed(world, "2") == []
    leases = await claim(world, "1")
    assert [(each.execution_id, each.attempt_index) for each in leases] == [(run, 1) for run in runs]
    snapshots = [await world.describe(run) for run in runs]
    assert [(each.retry_count, each.reclaim_count) for each in snapshots] == [(1, 0), (0, 1), (0, 0)]


async def test_runs_go_on_when_their_version_is_gone(world: World) -> None:
    """The last worker stops, drains, dies or no longer takes the run: another version takes it and keeps it."""

    async def lapse() -> None:
        await world.advance(LIVENESS_MS - 10)
        await start(world, "2", capabilities=("gpu",))
        assert await claimed(world, "2", capabilities=("gpu",)) == []
        await world.advance(10)

    ends: dict[str, Any] = {
        "stopped": lambda: world.worker.mark_dead(worker_instance=instance("1")),
        "draining": lambda: start(world, "1", capabilities=("gpu",), draining=True),
        "other task": lambda: start(world, "1", capabilities=("gpu",), kinds=("other",)),
        "other queue": lambda: start(world, "1", capabilities=("gpu",), lanes=("other",)),
        "no capability": lambda: start(world, "1"),
        "killed": lapse,
    }
    for name, end in ends.items():
        with case(name):
            await start(world, "1", "2", capabilities=("gpu",))
            run = await begun(world, "1", policy=requiring("gpu"))
            assert await claimed(world, "2", capabilities=("gpu",)) == []
            await end()
            (lease,) = await claim(world, "2", capabilities=("gpu",))
            await pause(world, lease)
            await start(world, "1", capabilities=("gpu",))
            assert await claimed(world, "1", capabilities=("gpu",)) == []
            (lease,) = await claim(world, "2", capabilities=("gpu",))
            assert lease.execution_id == run
            await world.execution.complete(lease)


async def test_claims_that_wait(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A waiting claim gets its version's run from another version's claim, and the runs of a version that stops."""
    monkeypatch.setattr(versions, "FRESH_S", 0.05)
    await start(world, "1", "2")
    run = await begun(world, "1")
    other = asyncio.create_task(claimed(world, "2", wait_ms=20_000))
    async with asyncio.timeout(PATIENCE_S):
        while not any(event.actor == OTHER_CODE for event in await world.history(run)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)  # sleeps: the claim is under way
        (lease,) = await claim(world, "1", wait_ms=20_000)
        own = asyncio.create_task(claim(world, "1", wait_ms=20_000))
        await pause(world, lease)
        await pause(world, *await own)
        assert not other.done()
        await world.worker.mark_dead(worker_instance=instance("1"))
        assert await other == [run]


async def test_deploys_reuse_their_routes(world: World) -> None:
    """Five versions in a row, each beside the one before it, need two routes more than one version."""
    for number in range(5):
        old, new = str(number), str(number + 1)
        await start(world, old, new)
        first, second = await begun(world, old), await begun(world, new)
        (lease,) = await claim(world, old)
        (other,) = await claim(world, new)
        assert (lease.execution_id, other.execution_id) == (first, second)
        await pause(world, lease)
        assert await claimed(world, new) == []
        for each in (other, *await claim(world, old)):
            await world.execution.complete(each)
        await world.worker.mark_dead(worker_instance=instance(old))
    assert (await world.lane_info("default")).routes == 3


async def test_a_version_that_comes_between(world: World) -> None:
    """A third version renumbers the tracks, and every run still reaches its own."""
    await start(world, "b", "c")
    runs = {"b": await begun(world, "b"), "c": await begun(world, "c")}
    await pause(world, *await claim(world, "b"))
    await pause(world, *await claim(world, "c"))
    await start(world, "a")
    got = [(version, await claimed(world, version)) for version in "abcabc"]
    assert sorted((version, run) for version, found in got for run in found) == sorted(runs.items())


async def test_workers_that_only_handed_a_run_back_do_not_own_it(world: World) -> None:
    """Workers of an earlier release hand runs back by a delay; so does a worker that cannot read the input."""
    await start(world, "1", "2")
    run = await begun(world, "1")
    for hand_back in (
        lambda lease: pause(world, lease, actor=OTHER_CODE),
        lambda lease: pause(world, lease, actor=OTHER_INPUT),
        lambda lease: world.lease.release(lease, reason=CALLER_GONE),
    ):
        await world.lease.grant(run, worker_id="w", worker_instance=instance("2"))
        await hand_back((await world.claim_granted(run, worker_instance=instance("2"))).lease)
        assert await claimed(world, "2") == []
    assert await claimed(world, "1") == [run]


async def test_runs_and_workers_without_a_version(world: World) -> None:
    """A worker without a version takes any run, which has none from then on. A rerun has none either."""
    await start(world, "1", "2")
    run = await begun(world, "1")
    assert await claimed(world, "2") == []
    lease = await world.claim_one()
    assert lease.version is None
    await pause(world, lease)
    await world.worker.mark_dead(worker_instance=instance("1"))
    await world.execution.complete(*await claim(world, "2"))
    await start(world, "3")
    await world.execution.replay(run)
    assert (await world.execution.read_info(run)).version is None
    await world.worker.retire_version(version="2")
    assert await claimed(world, "2") == []
    assert await claimed(world, "3") == [run]


async def test_limits_count_over_versions(world: World) -> None:
    """A run keeps its limits on a track, and a lease that is turned back takes no slot."""
    await start(world, "1", "2")
    limited = policy(quota=KindQuota(max_running=1))
    old = await begun(world, "1", policy=limited)
    fresh = await world.create(policy=limited, priority=-1)
    (lease,) = await claim(world, "2")
    assert lease.execution_id == fresh
    assert await claimed(world, "1") == []
    await world.execution.complete(lease)
    assert await claimed(world, "2") == []
    assert await claimed(world, "1", wait_ms=5_000) == [old]


async def test_a_repeated_claim_and_racers(world: World) -> None:
    """Claims of two versions at once lease each run to its own version once; a repeat gets the same leases."""
    await start(world, "1", "2")
    runs = {version: {await begun(world, version) for _ in range(4)} for version in "12"}
    ids = {version: f"{version * 8}-1111-4111-8111-111111111111" for version in "12"}
    first = await world.race(*(claimed(world, version, claim_id=ids[version]) for version in "12"))
    for version, got in zip("12", first, strict=True):
        if got:
            assert sorted(await claimed(world, version, claim_id=ids[version])) == sorted(got)
        assert sorted(got + await claimed(world, version)) == sorted(runs[version])


@pytest.mark.parametrize(
    "error", [RouteLimitExceeded(lane="default"), Unavailable("away")], ids=["full", "away"]
)
async def test_a_run_that_cannot_be_moved(
    local: World, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run is delayed for a moment instead, and stays with its version however often that happens."""

    async def fail(*_: object) -> bool:
        raise error

    await start(local, "1", "2")
    run = await begun(local, "1")
    monkeypatch.setattr(versions.Versions, "_reroute", property(lambda _: fail), raising=False)
    monkeypatch.setattr(losses, "_LEASES_READ", 2)
    for _ in range(5):
        assert await claimed(local, "2") == []
        await local.advance(limits.VERSION_AGAIN_MS)
    assert await claimed(local, "1") == [run]


@pytest.mark.parametrize("error", [ResourceExhausted, Unavailable])
async def test_a_lease_that_cannot_be_turned_back(
    local: World, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its worker gets it unchecked. If it ran out instead, the run would belong to that worker's version."""

    def fail(*_: object, **__: object) -> None:
        raise error

    await start(local, "1", "2")
    run = await begun(local, "1")
    monkeypatch.setattr(versions.rules, "turn_back", fail)
    assert [(lease.execution_id, lease.version) for lease in await claim(local, "2")] == [(run, None)]


async def test_no_worker_gets_a_lease_whose_route_is_unknown(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its fence may be stale. So turning it back is repeated, also after a plain refusal."""
    turn_back = versions.rules.turn_back

    async def lose_answer(*_: object) -> bool:
        raise OutcomeUnknown

    def fail(*_: object, **__: object) -> None:
        monkeypatch.setattr(versions.rules, "turn_back", turn_back)
        raise ResourceExhausted

    await start(local, "1", "2")
    run = await begun(local, "1")
    monkeypatch.setattr(versions.Versions, "_reroute", property(lambda _: lose_answer), raising=False)
    monkeypatch.setattr(versions.rules, "turn_back", fail)
    assert await claimed(local, "2") == []
    await local.advance(limits.VERSION_AGAIN_MS)
    assert await claimed(local, "1") == [run]


async def test_turning_back_is_repeated_after_a_lost_call(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run's own version gets it at once."""
    turn_back = versions.rules.turn_back

    def fail(*_: object, **__: object) -> None:
        monkeypatch.setattr(versions.rules, "turn_back", turn_back)
        raise OutcomeUnknown

    await start(local, "1", "2")
    run = await begun(local, "1")
    monkeypatch.setattr(versions.rules, "turn_back", fail)
    assert [await claimed(local, version) for version in "21"] == [[], [run]]


@pytest.mark.parametrize("has_patient_worker", [False, True])
async def test_an_outage_of_the_store_ends_no_version(world: World, has_patient_worker: bool) -> None:
    """When the heartbeats have lapsed, the other version has a moment to come back."""
    if has_patient_worker:
        names = {"worker_id": "other", "worker_instance": "other", "lanes": ("other",)}
        await world.worker.register(**names, liveness_ttl_ms=2 * LIVENESS_MS)
    await start(world, "1", "2")
    run = await begun(world, "1")
    await world.advance(LIVENESS_MS + 1)
    assert await claimed(world, "2") == []
    await start(world, "2")
    await world.advance(RECOVERY_MS - 1)
    assert await claimed(world, "2") == []
    await world.advance(1)
    assert await claimed(world, "2") == [run]


async def test_a_lease_that_a_limit_denied_changes_no_version(world: World) -> None:
    """The worker without a version never saw the run."""
    await start(world, "1", "2")
    limited = policy(quota=KindQuota(max_running=1))
    await begun(world, "1", policy=limited)
    await world.create(policy=limited, priority=5_000)
    (holder,) = await claim(world, "2", max_tasks=1)
    assert await world.claim() == ()
    await world.execution.complete(holder)
    assert await claimed(world, "2", wait_ms=300) == []


async def test_a_caller_that_goes_away_during_the_check(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own runs are released, the other version's are turned back, and both keep their versions."""
    await start(local, "1", "2")
    old, new = await begun(local, "1"), await begun(local, "2")
    read = versions.read_origin

    async def leaving(*arguments: Any) -> Any:
        claiming.cancel()
        monkeypatch.setattr(versions, "read_origin", read)
        return await read(*arguments)

    monkeypatch.setattr(versions, "HAND_BACK_WITHIN_S", PATIENCE_S)
    monkeypatch.setattr(versions, "read_origin", leaving)
    claiming = asyncio.create_task(claim(local, "2"))
    with pytest.raises(asyncio.CancelledError):
        await claiming
    assert [await claimed(local, version) for version in "12"] == [[old], [new]]


async def test_claims_share_a_reading_of_the_fleet(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hundreds of workers look again every second of a deploy."""
    monkeypatch.setattr(versions, "FRESH_S", 60.0)
    monkeypatch.setattr(versions, "_read_retired", read := AsyncMock(side_effect=versions._read_retired))
    await asyncio.gather(*(local.claim(worker_instance=f"w{number}:v-1") for number in range(20)))
    assert read.call_count == 1


async def test_a_fresh_reading_gives_no_run_to_the_wrong_version(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Claims skip their checks for new runs. An undoing is new, and belongs to the version of its run."""
    monkeypatch.setattr(versions, "FRESH_S", 60.0)
    await start(local, "1", "2")
    await local.create()
    (lease,) = await claim(local, "1")
    await local.flow.call(
        lease, name="undo", members=(member("u", tags={UNDOES_TAG: lease.execution_id}),), undoes=True
    )
    await local.execution.fail(lease, failure_class="permanent", category="c", message="m")
    await local.advance(0)
    assert [len(await claim(local, version)) for version in "21"] == [0, 1]


async def test_a_fresh_reading_gives_no_new_run_to_a_retired_version(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "FRESH_S", 60.0)
    await start(local, "1", "2")
    await local.worker.retire_version(version="1")
    run = await local.create()
    assert [await claimed(local, version) for version in "12"] == [[], [run]]


async def test_a_stale_reading_does_not_move_a_run_back(
    local: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new version gives the tracks other numbers. Two claims would move the run back and forth."""
    monkeypatch.setattr(versions, "FRESH_S", 60.0)
    await start(local, "2", "3")
    run = await begun(local, "2")
    assert await claimed(local, "3") == []
    await start(local, "1")
    for version in "13":
        assert await claimed(local, version) == []
    settled = await local.history(run)
    for version in "13":
        assert await claimed(local, version) == []
    assert await local.history(run) == settled


async def test_a_stranded_lease_makes_no_claim_spin(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated claim gets the same lease for as long as the store does not take it back."""
    await start(local, "1", "2")
    await begun(local, "1")
    monkeypatch.setattr(versions.Versions, "_move", AsyncMock(return_value=None))
    monkeypatch.setattr(versions, "PASSES_MAX", 4)
    monkeypatch.setattr(versions, "asyncio", spied := Mock(wraps=asyncio, sleep=AsyncMock()))
    assert await claimed(local, "2", claim_id="00000000-0000-4000-8000-000000000001") == []
    assert spied.sleep.call_count == 2
