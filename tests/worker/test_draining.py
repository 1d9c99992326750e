"""A worker that stops lets handlers finish, or hands their executions back, and loses none."""

from __future__ import annotations

import asyncio
import signal
import threading
import time

import pytest

from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState
from flowfabric.worker import App, Context, SyncContext, Worker
from tests.worker.rig import Rig, until

app = App("draining")
started: list[int] = []
gate: list[asyncio.Event] = []
released = threading.Event()


@pytest.fixture(autouse=True)
async def _clean() -> None:
    started.clear()
    gate[:] = [asyncio.Event()]


@app.task
async def finishes_when_told(ctx: Context) -> str:
    started.append(ctx.attempt)
    await gate[0].wait()
    return "finished"


@app.task
async def resumable(ctx: Context) -> str:
    started.append(ctx.attempt)
    if ctx.attempt == 0:
        await asyncio.Event().wait()
    return f"attempt {ctx.attempt}"


@app.task
async def finishes_when_cancelled(ctx: Context) -> str:
    started.append(ctx.attempt)
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        return f"wrapped up: {ctx.cancel_reason}"
    return "never"


@app.task
def watches(ctx: SyncContext) -> str:
    started.append(ctx.attempt)
    while ctx.attempt == 0:
        ctx.raise_if_cancelled()
        time.sleep(0.005)  # sleeps: a plain function that waits to be cancelled has nothing to await
    return f"attempt {ctx.attempt}"


@app.task(timeout="50ms")
def never_returns() -> None:
    released.wait()


@app.task
async def quick() -> None:
    await asyncio.sleep(0.001)


async def test_running_handlers_may_finish(backend: Backend, rig: Rig) -> None:
    """Within the drain timeout handlers run to their end and report; nothing new is claimed meanwhile."""
    worker = Worker(backend, app)
    await worker.start()
    first = await rig.submit(finishes_when_told)
    await until(lambda: started == [0])
    stopping = asyncio.create_task(worker.stop())
    await asyncio.sleep(0)
    second = await rig.submit(finishes_when_told)
    gate[0].set()
    await stopping
    assert isinstance(await rig.result(first), ResultCompleted)
    assert (await rig.describe(second)).total_attempt_count == 0


@pytest.mark.parametrize("task", [resumable, watches])
async def test_handlers_that_take_too_long_are_handed_back(backend: Backend, rig: Rig, task: object) -> None:
    """At the drain timeout handlers are cancelled and their executions handed back: another worker goes on at once."""
    assert task in (resumable, watches)
    chosen = resumable if task is resumable else watches
    first = Worker(backend, app)
    await first.start()
    execution_id = await rig.submit(chosen)
    await until(lambda: started == [0])
    await first.stop(drain_timeout=0)
    assert (await rig.describe(execution_id)).current_lease is None
    async with Worker(backend, app):
        ended = await rig.result(execution_id)
    assert isinstance(ended, ResultCompleted)
    assert chosen.decode_result(ended.result) == "attempt 1"
    attempts = (await backend.attempt.list(AttemptList(execution_id=execution_id))).attempts
    assert [attempt.attempt_type for attempt in attempts] == ["initial", "reclaim"]


@app.task
async def locks(ctx: Context) -> None:
    try:
        await resumable(ctx)
    finally:
        await ctx.step("unlock", started.append, -1)


@app.task
def locks_plainly(ctx: SyncContext) -> None:
    try:
        watches(ctx)
    finally:
        ctx.step("unlock", started.append, -1)


@pytest.mark.parametrize("task", [locks, locks_plainly])
async def test_a_step_that_cleans_up_is_left_to_the_next_worker(backend: Backend, rig: Rig, task) -> None:
    """Otherwise the task would go on there without its lock, and never unlock again."""
    first = Worker(backend, app)
    await first.start()
    execution_id = await rig.submit(task)
    await until(lambda: started == [0])
    await first.stop(drain_timeout=0)
    async with Worker(backend, app):
        assert isinstance(await rig.result(execution_id), ResultCompleted)
    assert started == [0, 1, -1]


async def test_a_handler_may_use_its_cancellation_to_finish(backend: Backend, rig: Rig) -> None:
    """A handler that returns a value when it is cancelled by a drain has finished: its result counts."""
    worker = Worker(backend, app)
    await worker.start()
    execution_id = await rig.submit(finishes_when_cancelled)
    await until(lambda: started == [0])
    await worker.stop(drain_timeout=0)
    ended = await rig.result(execution_id)
    assert isinstance(ended, ResultCompleted)
    assert finishes_when_cancelled.decode_result(ended.result) == "wrapped up: draining"


async def test_a_function_whose_end_is_reported_is_not_waited_for(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A plain function that ran out of time and does not return is given the time to clean up, not that of a drain."""
    monkeypatch.setattr("flowfabric.worker.runtime.CANCEL_GRACE_S", 0.05)
    worker = Worker(backend, app, drain_timeout="10m")
    await worker.start()
    try:
        assert isinstance(await rig.run(never_returns), ResultFailed)
        running = await rig.submit(finishes_when_told)
        await until(lambda: started == [0])
        stopping = asyncio.create_task(worker.stop())
        await asyncio.sleep(0.1)
        assert not stopping.done()
        gate[0].set()
        await asyncio.wait_for(stopping, 10)
        assert isinstance(await rig.result(running), ResultCompleted)
    finally:
        released.set()


async def test_being_asked_twice_hurries(backend: Backend, rig: Rig) -> None:
    """The first request drains, a second one cancels what still runs at once."""
    worker = Worker(backend, app, drain_timeout="10m")
    running = asyncio.create_task(worker.run())
    execution_id = await rig.submit(resumable)
    await until(lambda: started == [0])
    worker.request_stop()
    await asyncio.sleep(0.02)
    assert not running.done()
    worker.request_stop()
    await asyncio.wait_for(running, 10)
    assert (await rig.describe(execution_id)).public_state is PublicState.ACTIVE
    assert (await rig.describe(execution_id)).current_lease is None


async def test_the_programs_own_signal_handler_is_put_back(backend: Backend) -> None:
    """A worker that handles signals while it runs leaves them as it found them."""

    def own(number: int, _: object) -> None:
        raise AssertionError(f"signal {number} was the worker's")

    former = signal.signal(signal.SIGTERM, own)
    try:
        worker = Worker(backend, app)
        running = asyncio.create_task(worker.run(handle_signals=True))
        await asyncio.sleep(0)
        signal.raise_signal(signal.SIGTERM)
        await running
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, former)


async def test_the_programs_own_handler_on_the_loop_is_put_back(backend: Backend) -> None:
    """After a worker a signal reaches what the program had the event loop call, and is not ignored."""
    loop = asyncio.get_running_loop()
    own = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, own.set)
    try:
        running = asyncio.create_task(Worker(backend, app).run(handle_signals=True))
        await asyncio.sleep(0)
        signal.raise_signal(signal.SIGTERM)
        await running
        assert not own.is_set()
        signal.raise_signal(signal.SIGTERM)
        await asyncio.wait_for(own.wait(), 10)
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


async def test_a_worker_may_be_asked_to_stop_before_it_runs(backend: Backend, rig: Rig) -> None:
    """A request that comes before the worker has started is not forgotten: it ends without claiming anything."""
    execution_id = await rig.submit(quick)
    worker = Worker(backend, app)
    worker.request_stop()
    await asyncio.wait_for(worker.run(), 10)
    assert (await rig.describe(execution_id)).total_attempt_count == 0


async def test_stopping_an_idle_worker_is_immediate(backend: Backend, rig: Rig) -> None:
    """A worker that waits for work stops at once, and stopping twice is stopping once."""
    worker = Worker(backend, app)
    await worker.start()
    begun = time.monotonic()
    await asyncio.gather(worker.stop(), worker.stop())
    await worker.stop()
    assert time.monotonic() - begun < 2.0


async def test_leases_that_arrive_while_stopping_are_handed_back(backend: Backend, rig: Rig) -> None:
    """Whatever a claim brings while the worker stops is handed back: it runs elsewhere at once, not after the TTL."""
    ids: list[ExecutionId] = []
    for _ in range(25):
        worker = Worker(backend, app, concurrency=4)
        await worker.start()
        ids += await asyncio.gather(*(rig.submit(quick) for _ in range(3)))
        await worker.stop(drain_timeout=0)
    for execution_id in ids:
        assert (await rig.describe(execution_id)).current_lease is None
    async with asyncio.timeout(10), Worker(backend, app):
        for execution_id in ids:
            assert isinstance(await rig.result(execution_id), ResultCompleted)


async def test_cancelling_run_drains_too(backend: Backend, rig: Rig) -> None:
    """Cancelling the task that runs the worker stops it in order."""
    worker = Worker(backend, app)
    running = asyncio.create_task(worker.run())
    execution_id = await rig.submit(finishes_when_told)
    await until(lambda: started == [0])
    running.cancel()
    gate[0].set()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert isinstance(await rig.result(execution_id), ResultCompleted)


@app.task
async def leaves_a_branch(ctx: Context) -> str:
    async def report() -> str:
        started.append(ctx.attempt)
        await gate[0].wait()
        await ctx.progress(50)
        return "reported"

    branch = asyncio.create_task(ctx.step("report", report), name="branch")
    await asyncio.wait((branch,))
    return branch.result()


async def test_a_step_does_not_fail_of_the_drain(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`asyncio.wait` leaves it running. Its context is closed then, while the lease still lets it store a failure."""
    release = backend.lease.release

    async def release_late(command):
        (branch,) = (each for each in asyncio.all_tasks() if each.get_name() == "branch")
        gate[0].set()
        await asyncio.gather(branch, return_exceptions=True)
        return await release(command)

    worker = Worker(backend, app)
    await worker.start()
    run = await rig.submit(leaves_a_branch)
    await until(lambda: started == [0])
    with monkeypatch.context() as patch:
        patch.setattr(backend.lease, "release", release_late)
        await worker.stop(drain_timeout=0)
    async with Worker(backend, app):
        assert isinstance(await rig.result(run), ResultCompleted)
