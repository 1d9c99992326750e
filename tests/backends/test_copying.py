"""Copying a store into another one: everything is there, and work goes on."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.copying import AT_ONCE, RECENT_MS, Copying, copy_store
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import FlowFabricError, Misuse, Unavailable
from flowfabric.contract.execution import ExecutionCreated
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import ExecutionId, Kind
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import KindDefaults, KindQuota
from flowfabric.contract.states import FrameMode
from flowfabric.contract.step import StepDone
from flowfabric.contract.stream import FrameInput
from flowfabric.contract.worker import TaskDescription
from flowfabric.engine.timers import run_due
from tests.backends.filling import Filling
from tests.backends.kept_run import keep_a_run
from tests.backends.older.seen import seen
from tests.backends.valkey.work import FEW
from tests.conformance.world import START_MS, World, policy
from tests.postgres import session as postgres
from tests.valkey import session as valkey


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(start_ms=START_MS)


@pytest.fixture(params=["sqlite-postgres", "postgres-valkey", "valkey-sqlite"])
async def pair(
    request: pytest.FixtureRequest, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Backend, Backend]]:
    """Two stores of different kinds."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    urls = {
        "sqlite": lambda: f"sqlite:///{tmp_path}/work.db",
        "postgres": lambda: postgres.empty_node(manual_clock=True).url,
        "valkey": lambda: valkey.empty_node().url,
    }
    first, second = request.param.split("-")
    original = await backends.connect(urls[first](), clock=clock, partitions=FEW)
    copy = await backends.connect(urls[second](), clock=clock, partitions=FEW)
    yield original, copy
    await copy.close()
    await original.close()


async def fill(store: Backend, clock: ManualClock) -> tuple[World, ExecutionId]:
    """Have a store hold something of everything; return its world, and a run that waits for a signal."""
    world = World(store, clock)
    await Filling(store).fill()
    kept = await keep_a_run(world)
    await world.schedule.set(name="nightly", kind="report", expression="0 6 * * *")
    members = (
        FlowMember(name="a", kind=Kind("first")),
        FlowMember(name="b", kind=Kind("then"), after=(After("a"),)),
    )
    await world.flow.create(flow_kind="f", members=members)
    await world.quota.create(quota_id="one", max_running=1)
    await world.budget.create(budget_id="tokens", hard={"tokens": 10})
    limited = policy(quota=KindQuota(max_running=1))
    await world.worker.register(
        worker_id="w",
        worker_instance="w-1",
        lanes=("narrow",),
        defaults=(KindDefaults(kind=Kind("n"), policy=limited),),
        tasks=(TaskDescription(kind=Kind("n"), input_schema='{"properties": {"tenant": {"default": "a"}}}'),),
    )
    for _ in range(2):
        await world.execution.create(kind="n", lane="narrow", policy=limited)
    await world.lease.claim(worker_id="w", worker_instance="w-1", lanes=("narrow",), max_tasks=2)
    return world, kept


async def everything(world: World) -> Any:
    """Read what readers see of a store, but for workers, the numbers of events, and since when there are queues."""
    found: dict[str, Any] = await seen(world.backend)
    del found["workers"]
    lanes = found.pop("lanes")["lanes"]
    for run in found.values():
        run.get("describe", {}).pop("waiting", None)
        for event in run.get("history", {}).get("events", ()):
            del event["event_id"]
    lists = [
        {each["lane"]: each["state"] for each in lanes if each["state"] != "active"},
        await world.schedule.list(),
        await world.flow.list(),
        await world.quota.list(),
        await world.budget.list(),
        await world.suspension.list(),
        await world.execution.count(),
    ]
    return found, msgspec.to_builtins(lists)


async def test_everything_goes_along(pair: tuple[Backend, Backend], clock: ManualClock) -> None:
    """Readers see the same, every invariant holds, and the copy goes on where the original was."""
    original, copy = pair
    world, kept = await fill(original, clock)
    deleted = {"kind": "k", "lane": "deleted", "idempotency_key": "once", "policy": policy(retention_ms=1)}
    await world.completed(**deleted)
    clock.advance(10)
    await run_due(original)
    report = await copy_store(original, copy)
    assert report.changed == 0 and report.written == report.runs > 20
    assert await everything(World(copy, clock)) == await everything(world)
    assert not (await copy.maintenance.fsck()).findings
    there = World(copy, clock)
    is_lost = (await original.capabilities()).family == "valkey"  # it has hashes of keys alone
    again = await there.execution.create(**deleted)
    assert (isinstance(again, ExecutionCreated), report.keys_lost) == (is_lost, int(is_lost))
    (waiting,) = [each for each in (await there.suspension.list()).suspensions if each.execution_id == kept]
    assert waiting.execution_id == kept
    clock.advance(86_400_000)
    await run_due(copy)
    kinds = {each.kind for each in (await there.execution.count()).counts}
    assert "report" in kinds
    again = await there.execution.create(kind="k", idempotency_key="new")
    assert again.public_state == "waiting"


async def test_a_copy_is_brought_up_to_date(
    pair: tuple[Backend, Backend], clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once interrupted it goes on; made again it writes what has changed; what is done in the copy is never lost."""
    original, copy = pair
    world, kept = await fill(original, clock)
    receiver = copy.maintenance.side.receiver  # type: ignore[attr-defined]
    place, rounds = receiver.place, iter([True, False])

    async def fail(runs: Any) -> None:
        await place(runs)
        if not next(rounds, False):
            raise Unavailable("killed")

    monkeypatch.setattr("flowfabric.backends.copying.AT_ONCE", 8)
    monkeypatch.setattr(receiver, "place", fail)
    with pytest.raises(Unavailable):
        await copy_store(original, copy)
    monkeypatch.setattr(receiver, "place", place)
    assert 0 < (await copy_store(original, copy)).written < (await copy_store(original, copy)).runs
    clock.advance(1_000)
    await world.execution.cancel(kept, reason="enough")
    lease = await world.leased(lane="later")
    await world.execution.fail(lease)
    report = await copy_store(original, copy)
    assert 2 <= report.written < report.runs / 2 and report.changed == 0
    assert await everything(World(copy, clock)) == await everything(world)
    clock.advance(1_000)
    await World(copy, clock).execution.create(kind="new")
    with pytest.raises(Misuse, match="work of its own"):
        await copy_store(original, copy)


async def test_a_run_that_was_removed_meanwhile_does_not_run_again(
    pair: tuple[Backend, Backend], clock: ManualClock
) -> None:
    """It was unfinished at the first copy, among many others. The second copy is refused."""
    original, copy = pair
    world = World(original, clock)
    await world.execution.create(kind="k")
    clock.advance(1)
    lease = await world.leased(lane="brief", policy=policy(retention_ms=1))
    clock.advance(1)
    for _ in range(AT_ONCE + 1):
        await world.execution.create(kind="k")
    await copy_store(original, copy)
    await world.execution.complete(lease)
    clock.advance(10)
    await run_due(original)
    with pytest.raises(Misuse, match="the original has removed run"):
        await copy_store(original, copy)


async def test_an_id_that_was_used_again_gets_no_former_input(
    pair: tuple[Backend, Backend], clock: ManualClock
) -> None:
    """Retention has removed its first run from the original, and the copy has that run still."""
    original, copy = pair
    world = World(original, clock)
    lease = await world.leased(lane="brief", policy=policy(retention_ms=1))
    await world.execution.complete(lease)
    await copy_store(original, copy)
    clock.advance(10)
    await run_due(original)
    await world.execution.create(kind="other", execution_id=lease.execution_id)
    with pytest.raises(Misuse, match="used again"):
        await copy_store(original, copy)


async def test_the_last_copy_reads_only_runs_that_may_differ(
    pair: tuple[Backend, Backend], clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old finished runs are not loaded again, unless they were rerun or tagged since."""
    original, copy = pair
    world = World(original, clock)
    rerun, tagged, *untouched = [(await world.completed()).execution_id for _ in range(5)]
    await world.quota.create(quota_id="one", max_running=1)
    clock.advance(RECENT_MS + 1)
    recent = (await world.completed()).execution_id
    await copy_store(original, copy)
    clock.advance(1)
    await world.execution.replay(rerun)
    await world.execution.complete(await world.claim_one())
    await world.execution.set_tags(tagged, tags={"app.seen": "yes"})
    await world.quota.create(quota_id="two", max_running=2)
    loaded: set[ExecutionId] = set()
    carry = Copying._carry

    async def noting(self: Copying, runs: Any) -> int:
        loaded.update(runs)
        return await carry(self, runs)

    monkeypatch.setattr(Copying, "_carry", noting)
    report = await copy_store(original, copy)
    assert (report.written, report.changed) == (3, 0)
    assert loaded >= {rerun, tagged, recent} and loaded.isdisjoint(untouched)
    assert await everything(World(copy, clock)) == await everything(world)


async def test_a_stream_that_grows_between_two_copies(pair, clock, monkeypatch) -> None:
    """Its inputs and steps go in several writes. A run that has changed in the copy is not overwritten."""
    monkeypatch.setattr("flowfabric.backends.copying.BYTES_AT_ONCE", 1)
    world, there = (World(each, clock) for each in pair)
    lease = await world.leased()
    await world.create()
    for number, mode in enumerate(2 * [*FrameMode], 1):
        value = Payload(b'{"%d": 1}' % number)
        frame = FrameInput(
            sequence=number,
            mode=mode,
            payload=value,
            ttl_ms=60_000 if mode is FrameMode.BEST_EFFORT else None,
        )
        await world.stream.append(lease, frames=(frame,))
        await world.step.store(lease, steps=(StepDone(name=str(number), payload=value),))
        assert (await copy_store(*pair)).written
        assert await there.frames(lease.execution_id) == await world.frames(lease.execution_id)
    assert await everything(there) == await everything(world)
    assert not (await there.backend.maintenance.fsck()).findings
    clock.advance(1)
    await there.execution.complete(lease)
    with pytest.raises(Misuse, match="is newer there"):
        await copy_store(*pair)


@pytest.mark.parametrize("step", ["_write", "_finish"])
async def test_two_copies_at_once_write_no_history_twice(pair, clock, monkeypatch, step) -> None:
    """One writes a run after the other has found it missing, or has placed it."""
    world, there = (World(each, clock) for each in pair)
    await world.completed()
    go_on = getattr(Copying, step)

    async def overtaken(*arguments: Any) -> None:
        monkeypatch.setattr(Copying, step, go_on)
        await copy_store(*pair)
        await go_on(*arguments)

    monkeypatch.setattr(Copying, step, overtaken)
    with pytest.raises(FlowFabricError):
        await copy_store(*pair)
    assert (await copy_store(*pair)).written == 0
    assert await everything(there) == await everything(world)
