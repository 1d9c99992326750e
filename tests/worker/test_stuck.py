"""Handlers that do not stop when they are told to hold up neither their worker nor anybody's view of it."""

from __future__ import annotations

import asyncio
import signal
import threading
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.worker import WorkerInfo, WorkerList
from flowfabric.worker import App, Worker, attempts
from tests.worker import process_app
from tests.worker.rig import Rig, opened, until
from tests.worker.test_processes import ended, logged_event, started, worker_process

app = App("stuck")
released = threading.Event()


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "STUCK_AFTER_S", 0.02)
    released.clear()


@app.task(timeout="300ms")
def waits_in_thread() -> None:
    released.wait()


@app.task(timeout="300ms")
async def waits_on_loop() -> None:
    while not released.is_set():
        try:
            await asyncio.sleep(0.005)
        except asyncio.CancelledError:
            continue


@app.task(timeout="20ms", max_concurrency=1)
def has_a_cap() -> None:
    released.wait()


@app.task
async def quick() -> None:
    return


async def info(backend: Backend) -> WorkerInfo:
    (found,) = (await backend.worker.list(WorkerList())).workers
    return found


@pytest.mark.parametrize("task", [waits_in_thread, waits_on_loop])
async def test_others_run_in_the_place_of_a_stuck_handler(backend: Backend, rig: Rig, task: object) -> None:
    """A slot whose handler does not stop goes to other work; log and registry tell, until the handler has ended."""
    chosen = waits_in_thread if task is waits_in_thread else waits_on_loop
    with capture_logs() as lines:
        async with Worker(backend, app, concurrency=1):
            assert isinstance(await rig.run(chosen), ResultFailed)
            assert isinstance(await rig.run(quick), ResultCompleted)

            async def is_stuck(count: int) -> bool:
                return (await info(backend)).stuck == count

            await until(lambda: is_stuck(1))
            assert (await info(backend)).capabilities == ()
            released.set()
            await until(lambda: is_stuck(0))
    (line,) = [line for line in lines if line["event"] == "handler_stuck"]
    assert line["at"].endswith(f"in {chosen.name}")


async def test_a_worker_that_is_held_up_says_so(backend: Backend, rig: Rig) -> None:
    """Slots are given back as often as there are any; then, and for a kind with a cap, `describe` says why it waits."""
    async with Worker(backend, app, concurrency=2, drain_timeout=0):
        assert isinstance(await rig.run(has_a_cap), ResultFailed)
        waiting = await rig.submit(has_a_cap)

        async def says(count: int) -> bool:
            why = (await rig.describe(waiting)).waiting
            return why is not None and f"{count} tasks that were told to stop" in why.message

        await until(lambda: says(1))
        assert isinstance(await rig.run(quick), ResultCompleted)
        for _ in range(3):
            assert isinstance(await rig.run(waits_in_thread), ResultFailed)
        await until(lambda: says(4))
        late = await rig.submit(quick)
        why = (await rig.describe(late)).waiting
        assert why is not None and "restart those" in why.message
        released.set()
        assert isinstance(await rig.result(late), ResultCompleted)


NEVER = """
from tests.worker.process_app import app
import time

@app.task(timeout="20ms")
def never() -> None:
    time.sleep(600)
"""


async def test_a_worn_out_process_is_replaced(tmp_path: Path) -> None:
    """With as many stuck handlers as slots, a process of the worker's own finishes what is healthy and begins anew."""
    url = f"sqlite:///{tmp_path}/a.db"
    source = tmp_path / "never.py"
    source.write_text(NEVER)
    async with opened(url) as (rig, _), worker_process(url, "--concurrency", "2", app=str(source)) as process:
        healthy = await rig.submit(process_app.hold, folder=str(tmp_path))
        assert await started(tmp_path) == process.pid
        for _ in range(2):
            assert isinstance(await rig.result(await rig.submit("never")), ResultFailed)
        await logged_event(process, "worker_drains")
        (tmp_path / "go").touch()
        await logged_event(process, "process_replaced")
        result = await rig.result(healthy)
        assert isinstance(result, ResultCompleted) and result.attempt_index == 0
        result = await rig.run(process_app.hold, folder=str(tmp_path))
        assert isinstance(result, ResultCompleted)
        assert process_app.hold.decode_result(result.result) == [0, process.pid]
        process.send_signal(signal.SIGTERM)
        assert (await ended(process))[0] == 0
