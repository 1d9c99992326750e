"""What the program itself cancels or interrupts ends as the retry policy says, and the log names it."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import anyio
import pytest
from structlog.testing import capture_logs

from flowfabric.backends import connect
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import FailureClass, PublicState
from flowfabric.worker import App, Context, Worker
from tests.worker.rig import Rig, opened, until

app = App("cancelling")


def stop_soon() -> None:
    """Do what an application's own stop button does."""
    job = asyncio.current_task()
    assert job is not None
    asyncio.get_running_loop().call_soon(job.cancel)


@app.task
async def is_stopped() -> None:
    stop_soon()
    await asyncio.Event().wait()


@app.task
async def waits_for_what_is_stopped() -> None:
    part = asyncio.create_task(asyncio.Event().wait())
    asyncio.get_running_loop().call_soon(part.cancel)
    await part


@app.task(retries=1, backoff="1ms")
async def is_stopped_twice() -> None:
    stop_soon()
    await asyncio.Event().wait()


@app.task
async def wraps_up() -> str:
    stop_soon()
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        return "wrapped up"
    return "never"


async def ends_before_it_is_stopped(ctx: Context, at_once: bool) -> str:
    await ctx.stream("a frame that is stored with the end")
    if at_once:
        job = asyncio.current_task()
        assert job is not None
        job.cancel()
    else:
        stop_soon()
    return "returned"


ends = app.task(name="ends")(ends_before_it_is_stopped)
ends_apart = app.task(name="ends_apart", process=True)(ends_before_it_is_stopped)


@app.task
async def interrupts() -> None:
    raise KeyboardInterrupt


@app.task
def interrupts_in_thread() -> None:
    raise KeyboardInterrupt


@app.task
async def goes_on() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("task", "attempts"), [(is_stopped, 1), (waits_for_what_is_stopped, 1), (is_stopped_twice, 2)]
)
async def test_a_handler_that_the_program_cancels_has_failed(
    backend: Backend, rig: Rig, task: Any, attempts: int
) -> None:
    """Its attempt ends at once and the retry policy says what follows; its lease does not have to run out."""
    async with Worker(backend, app):
        execution_id = await rig.submit(task)
        ended = await rig.result(execution_id)
    assert isinstance(ended, ResultFailed)
    assert (ended.failure_class, ended.category) == (FailureClass.TRANSIENT, "handler_error")
    assert "the program itself cancelled" in ended.message
    assert len((await backend.attempt.list(AttemptList(execution_id=execution_id))).attempts) == attempts


@app.task
async def takes_too_long(way: str) -> None:
    never = asyncio.Event().wait
    try:
        if way == "wait_for":
            await asyncio.wait_for(never(), 0.001)
        async with asyncio.timeout(0) if way == "timeout" else nullcontext():
            with anyio.fail_after(0 if way == "anyio" else None):
                await never()
    except TimeoutError as error:
        raise ConnectionError("no answer") from error


@pytest.mark.parametrize("way", ["timeout", "wait_for", "anyio"])
async def test_a_time_limit_is_not_called_a_cancel(backend: Backend, rig: Rig, way: str) -> None:
    async with Worker(backend, app):
        ended = await rig.result(await rig.submit(takes_too_long, way=way))
    assert ended.message.startswith("ConnectionError: no answer: TimeoutError")
    assert "ancel" not in ended.message


async def test_what_a_cancelled_handler_returns_is_its_result(backend: Backend, rig: Rig) -> None:
    """A cancellation that the handler catches does not reach its report."""
    async with Worker(backend, app):
        ended = await rig.run(wraps_up)
    assert isinstance(ended, ResultCompleted)
    assert wraps_up.decode_result(ended.result) == "wrapped up"


@pytest.mark.parametrize("task", [ends, ends_apart], ids=lambda task: task.name)
@pytest.mark.parametrize("at_once", [True, False])
async def test_a_cancellation_after_the_handler_does_not_reach_its_report(
    backend: Backend, rig: Rig, task: Any, at_once: bool
) -> None:
    """What the handler left behind to stop it comes too late: its end is stored, and it does not run again."""
    async with Worker(backend, app, lease_ttl="1h"):
        execution_id = await rig.submit(task, at_once=at_once)
        ended = await rig.result(execution_id)
    assert isinstance(ended, ResultCompleted)
    assert (await rig.describe(execution_id)).total_attempt_count == 1


async def test_an_interrupt_in_a_thread_is_a_crash_of_its_attempt(backend: Backend, rig: Rig) -> None:
    """Nobody at a keyboard interrupts a thread: the attempt fails and the worker goes on."""
    async with Worker(backend, app):
        ended = await rig.run(interrupts_in_thread)
        assert isinstance(ended, ResultFailed)
        assert (ended.failure_class, ended.category) == (FailureClass.INFRA_CRASH, "handler_crash")
        assert isinstance(await rig.run(wraps_up), ResultCompleted)


@pytest.mark.parametrize(
    ("task", "reason"), [(interrupts, "keyboard_interrupt"), (goes_on, "event_loop_ended")]
)
async def test_what_an_ending_event_loop_drops_is_named(tmp_path: Path, task: Any, reason: str) -> None:
    """When the event loop ends with the worker in it, its attempts have not failed, and the log names them."""
    url = f"sqlite:///{tmp_path}/own.db"
    ids: list[ExecutionId] = []

    async def work() -> None:
        store = await connect(url)
        worker = Worker(store, app)
        await worker.start()
        ids.append(await Rig(store).submit(task))
        await until(lambda: worker.running == 1)
        await asyncio.sleep(0)
        if task is interrupts:
            await asyncio.Event().wait()

    def run() -> None:
        try:
            asyncio.run(work())
        except KeyboardInterrupt:
            assert task is interrupts

    with capture_logs() as lines:
        await asyncio.to_thread(run)
    dropped = [line for line in lines if line["event"] == "attempt_dropped"]
    assert [(line["execution_id"], line["kind"], line["reason"]) for line in dropped] == [
        (ids[0], task.name, reason)
    ]
    async with opened(url, engine=False) as (rig, _):
        assert (await rig.describe(ids[0])).public_state == PublicState.ACTIVE
