"""A worker runs as many handlers as it may, never more, and keeps its slots busy."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

import pytest

from flowfabric.backends.composed.limits import implied
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ResultCompleted
from flowfabric.contract.ids import ClaimId, Kind
from flowfabric.contract.lease import NO_KIND, LeaseClaim, LeasesClaimed
from flowfabric.worker import App, Context, SyncContext, Worker
from flowfabric.worker.claiming import ClaimIds
from flowfabric.worker.slots import Reservation, Slots
from tests.valkey.servers import Node
from tests.worker.rig import Rig, opened, until

app = App("concurrency")


class Gauge:
    now = 0
    most = 0

    def __enter__(self) -> None:
        self.now += 1
        self.most = max(self.most, self.now)

    def __exit__(self, *_: object) -> None:
        self.now -= 1


gauges = {"any": Gauge(), "capped": Gauge()}


@pytest.fixture(autouse=True)
def _clean() -> None:
    for name in gauges:
        gauges[name] = Gauge()


@app.task
async def short(number: int) -> int:
    with gauges["any"]:
        await asyncio.sleep(0.001)
    return number


@app.task(max_concurrency=2)
async def capped(number: int) -> int:
    with gauges["any"], gauges["capped"]:
        await asyncio.sleep(0.001)
    return number


@app.task
def in_thread(ctx: SyncContext, number: int) -> int:
    with gauges["any"]:
        ctx.stream(number)
    return number


@app.task(max_concurrency=1)
async def one_at_a_time(ctx: Context) -> None:
    with gauges["capped"]:
        await asyncio.sleep(0.001)


async def test_no_more_handlers_run_than_allowed(backend: Backend, rig: Rig) -> None:
    """With concurrency 4, four handlers run at once, never five, and everything is done."""
    meeting = App("meeting")
    four = asyncio.Barrier(4)

    @meeting.task
    async def meets() -> None:
        with gauges["any"]:
            await four.wait()

    ids = [await rig.submit(meets) for _ in range(200)]
    async with Worker(backend, meeting, concurrency=4):
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert gauges["any"].most == 4


async def test_a_repeated_claim_may_bring_more_than_there_is_room_for(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two servers that were asked with one claim id may each have granted something: what is too much goes back."""
    first = ClaimId(str(uuid.uuid4()))

    class Repeating(ClaimIds):
        given = iter([first])

        def mint(self) -> ClaimId:
            return next(self.given, None) or super().mint()

    monkeypatch.setattr("flowfabric.worker.runtime.ClaimIds", Repeating)
    ids = [await rig.submit(short, number=number) for number in range(3)]
    worker = Worker(backend, app, concurrency=1)
    of_worker = worker.registration
    claim = LeaseClaim(
        worker_id=of_worker.worker_id, worker_instance=of_worker.worker_instance, lanes=of_worker.lanes,
        claim_id=first, max_tasks=3,
    )  # fmt: skip
    assert len((await backend.lease.claim(claim)).leases) == 3
    async with worker:
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert gauges["any"].most == 1


async def test_a_task_can_be_limited_by_itself(backend: Backend, rig: Rig) -> None:
    """max_concurrency bounds one task while others use the remaining slots."""
    ids = []
    for number in range(100):
        ids += [await rig.submit(capped, number=number), await rig.submit(short, number=number)]
    async with Worker(backend, app, concurrency=8):
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert gauges["capped"].most <= 2
    assert gauges["any"].most > 2


async def test_a_limited_task_is_claimed_again_as_soon_as_it_may(backend: Backend, rig: Rig) -> None:
    """A task at its limit is claimed again the moment it is below, not when the waiting claim ends."""
    async with Worker(backend, app, concurrency=4, claim_wait_ms=30_000):
        ids = [await rig.submit(one_at_a_time) for _ in range(20)]
        async with asyncio.timeout(10):
            for execution_id in ids:
                assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert gauges["capped"].most == 1


async def test_asking_again_for_a_limited_task_costs_others_no_attempt(
    empty_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a claim brings while it is sent again, because a task came below its limit, runs in its first attempt."""
    monkeypatch.setattr(implied, "FRESH_FOR_S", 3_600)  # a claim that reads them again hands its leases back
    async with opened(empty_node.url) as (rig, backend), Worker(backend, app, concurrency=4):
        ids = []
        for number in range(150):
            ids += [await rig.submit(one_at_a_time), await rig.submit(short, number=number)]
        for execution_id in ids:
            ended = await rig.result(execution_id)
            assert isinstance(ended, ResultCompleted)
            assert ended.attempt_index == 0


async def test_leases_are_recovered_before_limits_are_read(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store hands back the leases of a cancelled claim, unless its id is used again at once."""
    monkeypatch.setattr(implied.ImpliedLimits, "refresh", None)
    command = LeaseClaim(worker_id="w", worker_instance="w.1", lanes=("default",), kinds=(NO_KIND,))
    assert (await backend.lease.claim(command)).leases == ()


async def test_threads_share_the_limit(backend: Backend, rig: Rig) -> None:
    """Plain functions count like async ones."""
    ids = [await rig.submit(in_thread, number=number) for number in range(60)]
    async with Worker(backend, app, concurrency=3):
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert 1 <= gauges["any"].most <= 3


async def test_a_waiting_worker_is_woken(backend: Backend, rig: Rig) -> None:
    """An idle worker runs what is submitted without waiting for its claim to end."""
    async with Worker(backend, app, claim_wait_ms=30_000) as worker:
        for number in range(20):
            async with asyncio.timeout(5):
                await rig.run(short, number=number)
        await until(lambda: worker.attempts_ended == 20)


def test_a_worker_without_tasks_is_refused(backend: Backend) -> None:
    """A worker needs tasks with distinct names, and options within their bounds."""
    other = App("other")

    @other.task(name="short")
    def different() -> None: ...

    with pytest.raises(Misuse, match="at least one task"):
        Worker(backend, App("empty"))
    with pytest.raises(Misuse, match="two tasks are named short"):
        Worker(backend, [short, different])
    with pytest.raises(Misuse, match="concurrency must be"):
        Worker(backend, app, concurrency=0)
    with pytest.raises(Misuse, match="queue's name"):
        Worker(backend, app, queues=["{}"])
    with pytest.raises(Misuse, match="lease_ttl_ms"):
        Worker(backend, app, lease_ttl=0)
    with pytest.raises(Misuse, match="worker:"):
        Worker(backend, app, capabilities=["a b"])
    with pytest.raises(Misuse, match="queues takes several names"):
        Worker(backend, app, queues="default")
    with pytest.raises(Misuse, match="capabilities takes several names"):
        Worker(backend, app, capabilities="gpu")


class Crashing:
    """A store in use, of which one claim fails with something that no store should raise."""

    def __init__(self, backend: Backend) -> None:
        self.crashes = 0
        self.lease = self
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend if hasattr(self._backend, name) else self._backend.lease, name)

    async def claim(self, command: LeaseClaim) -> LeasesClaimed:
        if self.crashes == 0 and gauges["any"].now:
            self.crashes += 1
            raise ZeroDivisionError
        return await self._backend.lease.claim(command)


async def test_a_claim_that_crashes_is_followed_by_others(backend: Backend, rig: Rig) -> None:
    """Kinds with a cap are claimed again after a crash, also when one of them ends just then."""
    narrow = App("narrow")
    may_end = asyncio.Event()

    @narrow.task(max_concurrency=1)
    async def first() -> None:
        with gauges["any"]:
            await may_end.wait()

    @narrow.task(max_concurrency=1)
    async def second() -> None: ...

    stores = Crashing(backend)
    async with Worker(stores, narrow, claim_wait_ms=50):  # pyright: ignore[reportArgumentType] -- it has their shape
        await rig.submit(first)
        await until(lambda: stores.crashes == 1)
        may_end.set()
        for task in (first, second):
            assert isinstance(await rig.run(task), ResultCompleted)


async def test_only_capable_workers_in_the_lane_get_the_work(backend: Backend, rig: Rig) -> None:
    """Work that requires a capability, or waits in another lane, is left to workers that have it or look there."""
    special = App("special")

    @special.task(requires={"cuda"}, lane="gpu")
    async def render(number: int) -> int:
        return number

    async with Worker(backend, special, worker_id="plain", instance="plain"):
        execution_id = await rig.submit(render, number=1)
        async with Worker(backend, special, lanes=["other"], capabilities=["cuda"]):
            snapshot = await rig.describe(execution_id)
            assert snapshot.total_attempt_count == 0
            assert (snapshot.lane, snapshot.required_capabilities) == ("gpu", ("cuda",))
        async with Worker(backend, special, capabilities=["cuda", "more"]):
            ended = await rig.result(execution_id)
    assert isinstance(ended, ResultCompleted)


async def claim_capped(slots: Slots, kinds: tuple[Kind, ...]) -> Reservation:
    """Reserve as the claimer of capped kinds does, which is a task of its own."""
    return await asyncio.wait_for(asyncio.create_task(slots.reserve(0, kinds)), 1)


async def test_a_waiting_claim_leaves_a_slot_for_capped_kinds() -> None:
    """A claimer of kinds without a cap never holds every slot while the claimer of capped kinds has none."""
    slots = Slots(4, {"capped": 1})
    kinds = (Kind("capped"), Kind("other"))
    second = await slots.reserve(1, kinds)
    assert (second.size, second.kinds) == (3, (Kind("other"),))
    first = await claim_capped(slots, kinds)
    assert (first.size, first.kinds) == (1, kinds)
    slots.give_back(second)
    assert (await slots.reserve(1, kinds)).size == 3


async def test_a_waiting_claim_leaves_capped_kinds_what_they_may_use() -> None:
    """Beside a kind with a lower cap, a kind reaches its own while a claim for other work waits."""
    slots = Slots(16, {"narrow": 1, "wide": 8})
    kinds = (Kind("narrow"), Kind("wide"), Kind("other"))
    claim = await slots.reserve(0, kinds)
    assert (await slots.reserve(1, kinds)).size == 8
    for _ in range(7):
        slots.give_back(claim)
        slots.begin("wide")
        claim = await claim_capped(slots, kinds)
    assert (claim.size, claim.kinds) == (1, kinds)


async def test_a_cap_counts_runs_of_former_names_too(backend: Backend, rig: Rig) -> None:
    renamed = App("renamed")
    renamed.task(one_at_a_time.function, name="new", formerly="old", max_concurrency=1)
    ids = [await rig.submit(name) for name in ("old", "new") * 10]
    async with Worker(backend, renamed):
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert gauges["capped"].most == 1
