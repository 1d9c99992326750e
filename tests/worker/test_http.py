"""A worker that knows nothing but a server's URL loses nothing when replies get lost or the server goes away."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from flowfabric.client.http import HttpStores
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Backend, Stores
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import (
    ExecutionCancel,
    ExecutionSetTags,
    ResultCancelled,
    ResultCompleted,
    ResultFailed,
)
from flowfabric.contract.lease import LeaseHistory
from flowfabric.contract.operations import STORES
from flowfabric.contract.states import CancelSource, PublicState
from flowfabric.payloads.settings import with_codec
from flowfabric.server.run import running
from flowfabric.worker import App, Context, Worker
from flowfabric.worker.claiming import RECOVERY_TRIES
from tests.client.cutting import Cut, CuttingProxy, cutting
from tests.worker.rig import Rig, opened, until

app = App("http")
seen: list[Any] = []


@pytest.fixture(autouse=True)
def _clean() -> None:
    seen.clear()


@app.task
async def streams(ctx: Context, to: int) -> int:
    for number in range(to):
        await ctx.stream(number)
    return to


@app.task(retries=1, backoff="1ms")
async def fails(ctx: Context) -> str:
    if ctx.attempt == 0:
        raise ValueError("first")
    return "second"


@app.task
async def pauses(ctx: Context) -> bool:
    if not ctx.is_resumed:
        await ctx.delay("1ms")
    return ctx.is_resumed


@app.task
async def many_waits(ctx: Context) -> None:
    await asyncio.gather(*(ctx.wait_for_signal(f"{number:500}") for number in range(150)))


async def test_a_large_condition_fits_into_a_request() -> None:
    async with behind_proxy() as (rig, _, proxy), working(proxy.url, attempt_timeout_s=10):
        await rig.until_state(await rig.submit(many_waits), PublicState.SUSPENDED)


@app.task
async def waits(ctx: Context) -> None:
    seen.append(ctx)
    try:
        await asyncio.Event().wait()
    finally:
        seen.append(ctx.cancel_reason)


@app.task
async def wraps_up(ctx: Context, how: str) -> str:
    seen.append(ctx)
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        if how == "tells":
            await ctx.progress(message="wrapping up")
        if how == "raises":
            raise ValueError("interrupted") from None
    return "wrapped up"


@app.task
async def labels(ctx: Context, times: int) -> int:
    for _ in range(times):
        await ctx.stream(
            b"x" * 250,
            type="t" * 64,
            content_type="a" * 127 + "/" + "b" * 127,
            correlation_id="c" * limits.NAME_LENGTH_MAX,
        )
    return times


@app.task(stream="durable")
async def leaves_a_frame_behind(ctx: Context) -> None:
    seen.append(asyncio.create_task(ctx.stream(1)))
    await asyncio.Event().wait()


@app.task
async def blocks(seconds: float) -> str:
    time.sleep(seconds)  # noqa: ASYNC251  # sleeps: blocking the event loop is what is tested
    return "done"


@app.task
async def returns_much() -> str:
    return "x" * (1024 * 1024 - 10)


def worker_of(url: str, of: App = app, attempt_timeout_s: float = 0.5, **options: Any) -> Worker:
    return Worker(HttpStores(url, attempt_timeout_s=attempt_timeout_s), of, **options)


@asynccontextmanager
async def behind_proxy() -> AsyncGenerator[tuple[Rig, Backend, CuttingProxy]]:
    """A server, and a proxy in front of it that loses what a test says."""
    async with opened() as (rig, backend), running(backend, engine=False) as url:
        port = int(url.rpartition(":")[2])
        async with cutting(port) as proxy:
            yield rig, backend, proxy


@asynccontextmanager
async def working(url: str, **options: Any) -> AsyncGenerator[Worker]:
    worker = worker_of(url, **options)
    try:
        async with worker:
            yield worker
    finally:
        await worker.stores.close()


LOSSES = [Cut.REPLY, Cut.REQUEST, Cut.MIDDLE, Cut.SILENCE, Cut.BUSY]


@pytest.mark.parametrize("cut", LOSSES)
@pytest.mark.parametrize("path", ["/claim", "/complete", "/stream", "/workers "])
async def test_lost_calls_are_repeated_and_happen_once(path: str, cut: Cut) -> None:
    """A claim, append, completion or registration whose request or reply is lost is repeated and happens once."""
    async with behind_proxy() as (rig, backend, proxy):
        execution_id = await rig.submit(streams, to=5)
        proxy.cut(path.strip(), cut, times=1)
        async with working(proxy.url, claim_wait_ms=500):
            ended = await rig.result(execution_id)
        assert isinstance(ended, ResultCompleted)
        frames = await rig.frames(execution_id)
        assert [msgspec.json.decode(frame.payload.data) for frame in frames] == [0, 1, 2, 3, 4]
        attempts = await backend.attempt.list(AttemptList(execution_id=execution_id))
        assert len(attempts.attempts) == 1


async def test_frames_with_long_labels_fit_into_a_request() -> None:
    """Frames are sent in batches that a server takes, however long their types and ids are."""
    async with behind_proxy() as (rig, _, proxy), working(proxy.url):
        execution_id = await rig.submit(labels, times=400)
        assert isinstance(await rig.result(execution_id), ResultCompleted)
        assert len(await rig.frames(execution_id)) == 400


async def test_a_frame_of_an_attempt_that_is_over_is_not_waited_for() -> None:
    """A task that a handler left behind is told that its frame will not be stored, when the lease is lost."""
    async with behind_proxy() as (rig, backend, proxy):
        proxy.cut("/stream", Cut.SILENCE, times=100)
        async with working(proxy.url, lease_ttl="500ms"):
            execution_id = await rig.submit(leaves_a_frame_behind)
            await proxy.arrival("/stream")
            await backend.execution.cancel(
                ExecutionCancel(execution_id=execution_id, source=CancelSource.OPERATOR_OVERRIDE)
            )
            with pytest.raises(Misuse, match="has ended"):
                await asyncio.wait_for(seen[0], 10)


async def test_the_largest_app_works_through_a_server() -> None:
    """Its registration and its claims name all tasks; a run takes all the tags that it may have."""
    largest = App("largest")

    async def report(ctx: Context, note: str = "") -> None: ...

    report.__doc__ = "x" * limits.TASK_ABOUT_BYTES_MAX
    for n in range(limits.WORKER_KINDS_MAX):
        last = largest.task(name=f"t{n}".ljust(limits.NAME_LENGTH_MAX, "x"), retries=5, max_running=3)(report)
    tags = {f"shop.k{n}": "x" * limits.TAG_VALUE_BYTES_MAX for n in range(limits.TAGS_MAX)}
    async with opened() as (rig, backend), running(backend, engine=False) as url:

        async def another() -> Stores:
            return HttpStores(url)

        stores = HttpStores(url)
        run = await rig.submit(last)
        await stores.execution.set_tags(ExecutionSetTags(execution_id=run, tags=tags))
        async with Worker(stores, largest, stores_factory=another):
            assert isinstance(await rig.result(run), ResultCompleted)
        await stores.close()


async def test_a_result_is_kept_when_the_server_is_not_yet_back_for_good() -> None:
    """After the server was away for longer than a lease lives, the first report is repeated like any other."""
    async with behind_proxy() as (rig, _, proxy):
        execution_id = await rig.submit(streams, to=0)
        proxy.cut("/claim", Cut.BUSY, times=10_000)
        stores = HttpStores(proxy.url, timeout_s=0.2)

        async def another() -> Stores:
            return HttpStores(proxy.url)

        async with Worker(stores, app, stores_factory=another, lease_ttl="1500ms", claim_wait_ms=100):
            back_at = time.monotonic() + 2.0
            await until(lambda: time.monotonic() > back_at)
            proxy.heal()
            proxy.cut("/complete", Cut.BUSY)
            ended = await rig.result(execution_id)
        await stores.close()
    assert isinstance(ended, ResultCompleted)
    assert ended.attempt_index == 0


async def test_a_second_request_to_stop_hurries_also_without_an_answer() -> None:
    """Handlers are cancelled at once, and not after it is known what the last claims brought."""
    async with behind_proxy() as (rig, _, proxy):
        worker = worker_of(proxy.url)
        running_worker = asyncio.create_task(worker.run())
        await rig.submit(waits)
        await until(lambda: len(seen) == 1)
        proxy.cut("/claim", Cut.SILENCE, times=100)
        worker.request_stop()
        worker.request_stop()
        await until(lambda: len(seen) == 2, 2)
        proxy.heal()
        await running_worker
        await worker.stores.close()


async def test_what_is_logged_without_an_answer_says_so(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A worker that stops while its server is silent logs why it does not know what became of its last calls."""
    monkeypatch.setattr("flowfabric.worker.claiming.RECOVERY_DEADLINE_S", 0.05)
    monkeypatch.setattr("flowfabric.worker.runtime.SETTLE_GRACE_S", 6.0)
    caplog.set_level("INFO", "flowfabric.worker")
    async with behind_proxy() as (_, _, proxy):
        worker = worker_of(proxy.url)
        await worker.start()
        await until(lambda: proxy.count("/claim") > 0)
        for path in ("/claim", "/mark-dead"):
            proxy.cut(path, Cut.SILENCE, times=100)
        await worker.stop()
        await worker.stores.close()
    for event in ("claim_outcome_unknown", "worker_left_silently"):
        assert any(event in line and "error='no answer within" in line for line in caplog.messages)


async def test_a_result_is_reported_for_as_long_as_the_drain_may_take(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A handler that ended in time does not lose its result because the server is away while the worker stops."""
    monkeypatch.setattr("flowfabric.worker.runtime.SETTLE_GRACE_S", 0.0)
    async with behind_proxy() as (rig, _, proxy):
        worker = worker_of(proxy.url)
        await worker.start()
        proxy.cut("/complete", Cut.BUSY, times=100)
        execution_id = await rig.submit(streams, to=0)
        await until(lambda: proxy.count("/complete") > 0)
        stopping = asyncio.create_task(worker.stop())
        await until(lambda: stopping.done() or proxy.count("/complete") > 2)
        proxy.heal()
        await stopping
        await worker.stores.close()
        assert (await rig.describe(execution_id)).public_state is PublicState.COMPLETED


@pytest.mark.parametrize("how", ["returns", "raises", "tells"])
async def test_what_a_cancelled_handler_comes_to_is_reported_until_answered(how: str) -> None:
    """A handler may catch the cancellation of a drain; its report is repeated when the server says nothing."""
    async with behind_proxy() as (rig, _, proxy):
        worker = worker_of(proxy.url)
        await worker.start()
        execution_id = await rig.submit(wraps_up, how=how)
        await until(lambda: len(seen) == 1)
        path = {"returns": "/complete", "raises": "/release", "tells": "/progress"}[how]
        proxy.cut(path, Cut.SILENCE)
        await worker.stop(drain_timeout=0)
        await worker.stores.close()
        assert proxy.count(path) == 2
        state = (await rig.describe(execution_id)).public_state
        assert (state is PublicState.COMPLETED) is (how != "raises")


async def test_a_worker_claims_on_after_its_server_was_silent_when_it_asked_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A claim is given up, to ask also for a kind that has a free slot again; what it got is not found out in time."""
    monkeypatch.setattr("flowfabric.worker.claiming.RECOVERY_DEADLINE_S", 0.05)
    narrow = App("narrow")
    may_end = asyncio.Event()

    @narrow.task(max_concurrency=1)
    async def first() -> None:
        seen.append("first")
        await may_end.wait()

    @narrow.task(max_concurrency=1)
    async def second() -> None: ...

    async with behind_proxy() as (rig, _, proxy):
        worker = worker_of(proxy.url, of=narrow, claim_wait_ms=500)
        await rig.submit(first)
        async with worker:
            await until(lambda: seen == ["first"] and proxy.count("/claim") >= 2)
            proxy.cut("/claim", Cut.SILENCE, times=100)
            before = proxy.count("/claim")
            may_end.set()
            await until(lambda: proxy.count("/claim") > before + RECOVERY_TRIES)
            proxy.heal()
            for task in (first, second):
                assert isinstance(await rig.run(task), ResultCompleted)
        await worker.stores.close()


async def test_no_proxy_is_in_the_way_of_a_workers_name() -> None:
    """Some proxies refuse a path with an encoded slash, so the names that workers give themselves have none."""
    async with behind_proxy() as (_, _, proxy):
        async with working(proxy.url, worker_id="team/app"):
            await until(lambda: proxy.count("/claim") > 0)
        assert proxy.count("/mark-dead") == 1
        # Only the chosen id has it.
        assert {line for line in proxy.seen if "%2F" in line} == {"POST /v1/workers/team%2Fapp/claim"}


@pytest.mark.parametrize("cut", LOSSES)
async def test_a_lost_failure_is_reported_once(cut: Cut) -> None:
    """A failure whose report is lost is repeated: one retry follows, not two."""
    async with behind_proxy() as (rig, _, proxy):
        execution_id = await rig.submit(fails, policy=fails.defaults.policy)
        proxy.cut("/fail", cut, times=1)
        async with working(proxy.url, claim_wait_ms=500):
            assert isinstance(await rig.result(execution_id), ResultCompleted)
        assert (await rig.describe(execution_id)).retry_count == 1


@pytest.mark.parametrize("cut", LOSSES)
async def test_a_lost_delay_is_asked_for_once(cut: Cut) -> None:
    """A delay whose reply is lost is repeated, and the attempt resumes once."""
    async with behind_proxy() as (rig, _, proxy):
        execution_id = await rig.submit(pauses)
        proxy.cut("/delay", cut, times=1)
        async with working(proxy.url, claim_wait_ms=500):
            ended = await rig.result(execution_id)
        assert isinstance(ended, ResultCompleted)
        assert ended.attempt_index == 0


async def test_renewals_over_http_survive_a_blocked_loop() -> None:
    """The renewal thread has a connection of its own: a handler that blocks the worker's loop keeps its lease."""
    async with opened() as (rig, backend):
        served = asyncio.Event()
        urls: list[str] = []
        stop = asyncio.Event()

        async def serve() -> None:
            async with running(backend, engine=False) as url:
                urls.append(url)
                served.set()
                await stop.wait()

        serving = asyncio.create_task(serve())
        await served.wait()
        # The worker gets a loop of its own, so that blocking it does not block the server too.
        execution_id = await rig.submit(blocks, seconds=1.0)

        def work() -> None:
            async def run() -> None:
                async with working(urls[0], lease_ttl="300ms") as worker:
                    await until(lambda: worker.attempts_ended == 1)

            asyncio.run(run())

        await asyncio.to_thread(work)
        assert isinstance(await rig.result(execution_id), ResultCompleted)
        history = await backend.lease.history(LeaseHistory(execution_id=execution_id))
        assert [event.name for event in history.events if event.name == "expired"] == []
        stop.set()
        await serving


async def test_an_operators_cancel_reaches_a_worker_over_http() -> None:
    """Cancelling reaches a handler on the far side of a server within a renewal interval."""
    async with opened() as (rig, backend), running(backend, engine=False) as url:
        async with working(url, lease_ttl="600ms") as worker:
            execution_id = await rig.submit(waits)
            await until(lambda: len(seen) == 1)
            await backend.execution.cancel(
                ExecutionCancel(execution_id=execution_id, source=CancelSource.OPERATOR_OVERRIDE)
            )
            await until(lambda: len(seen) == 2)
            await until(lambda: worker.running == 0)
        assert seen[1] == "cancelled"
        assert isinstance(await rig.result(execution_id), ResultCancelled)


async def test_a_worker_outlives_its_server() -> None:
    """While the server is away the worker waits; when it is back, work goes on without a restart."""
    async with opened() as (rig, backend):
        async with running(backend, engine=False) as url:
            port = int(url.rpartition(":")[2])
            async with cutting(port) as proxy:
                worker = worker_of(proxy.url, claim_wait_ms=200)
                await worker.start()
                assert isinstance(await rig.run(streams, to=1), ResultCompleted)
                public = proxy.port
        execution_id = await rig.submit(streams, to=2)
        async with running(backend, engine=False) as url, cutting(int(url.rpartition(":")[2]), public):
            assert isinstance(await rig.result(execution_id), ResultCompleted)
            await worker.stop()
            await worker.stores.close()


@pytest.mark.parametrize("has_codec", [False, True])
async def test_stores_of_the_programs_own_need_a_factory(has_codec: bool, monkeypatch, tmp_path) -> None:
    """The renewal thread cannot open them by itself."""
    if has_codec:
        monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path))
    server = HttpStores("http://127.0.0.1:9")
    own = type("Own", (), {concept: getattr(server, concept) for concept in STORES})()
    with pytest.raises(Misuse, match="stores_factory="):
        await Worker(with_codec(own), app).start()
    await server.close()


async def test_a_result_too_large_for_a_request_fails_for_good() -> None:
    """A result that fits the store but not one request is a permanent failure with a message, not a loop."""
    async with opened() as (rig, backend), running(backend, engine=False) as url, working(url):
        ended = await rig.run(returns_much)
    assert isinstance(ended, ResultFailed)
    assert ended.category == "result_encode_error"


async def test_a_worker_that_waits_for_its_server_can_be_stopped() -> None:
    """While nothing answers where its server should be, a worker waits; asked to stop, it stops."""

    async def another() -> Stores:
        return HttpStores("http://127.0.0.1:1")

    stores = await another()
    worker = Worker(stores, app, concurrency=1, stores_factory=another)
    running_worker = asyncio.create_task(worker.run())
    await asyncio.sleep(0.2)  # sleeps: it tries in vain, and says so to nobody here
    assert not running_worker.done()
    worker.request_stop()
    await asyncio.wait_for(running_worker, 20)
    with pytest.raises(Misuse, match="started before"):
        await worker.start()
    await worker.stop()
    await stores.close()
