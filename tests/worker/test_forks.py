"""Processes that handlers start are their own business: none of them reaches into the worker."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ResultCompleted
from flowfabric.contract.worker import WorkerList
from flowfabric.worker import App, SyncContext, Worker
from flowfabric.worker.task import AnyTask
from tests.worker.rig import Rig, opened
from tests.worker.test_processes import worker_process

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
app = App("forks")
stores: list[Backend] = []


def forked(work: Callable[[], object]) -> multiprocessing.process.BaseProcess:
    process = multiprocessing.get_context("fork").Process(target=work)
    process.start()
    return process


def exit_codes() -> list[int | None]:
    """End processes of one's own: some as soon as they exist, one by Ctrl-C while it works."""
    codes: list[int | None] = []
    for _ in range(5):
        process = forked(lambda: time.sleep(30))  # sleeps: until the signal
        process.terminate()
        process.join(10)
        codes.append(process.exitcode)
        process.kill()
    reader, writer = os.pipe()

    def work() -> None:
        try:
            os.write(writer, b"!")
            while True:
                time.sleep(0.01)  # sleeps: until the signal, which may come just before
        except KeyboardInterrupt:
            os._exit(9)

    process = forked(work)
    os.read(reader, 1)
    for _ in range(
        200
    ):  # Python 3.13.0 overlooks one that does not interrupt a system call of such a process
        os.kill(process.pid or 0, signal.SIGINT)
        process.join(0.05)
        if process.exitcode is not None:
            break
    process.kill()
    return [*codes, process.exitcode]


@app.task
def signals_from_thread() -> list[int | None]:
    return exit_codes()


@app.task
async def signals_from_loop() -> list[int | None]:
    return exit_codes()


def exits() -> list[int]:
    """Fork as in C: the child goes the way of its parent, until it exits or returns."""
    codes: list[int] = []
    for ending in (lambda: sys.exit(7), lambda: sys.exit("no"), lambda: 1 / 0, lambda: None):
        child = os.fork()
        if child == 0:
            ending()
            return []
        codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return codes


@app.task
def exits_in_thread() -> list[int]:
    return exits()


@app.task
async def exits_on_loop() -> list[int]:
    return exits()


@app.task
def asks_context_in_child(ctx: SyncContext) -> int | None:
    def ask() -> None:
        try:
            ctx.progress(50)
        except Misuse as error:
            sys.exit(3 if "process that forked this one" in error.message else 4)

    process = forked(ask)
    process.join(10)
    process.kill()
    return process.exitcode


@app.task
def asks_store_in_child() -> int | None:
    def ask() -> None:
        try:
            asyncio.run(stores[0].worker.list(WorkerList()))
        except Misuse as error:
            asyncio.run(stores[0].close())
            sys.exit(3 if "before the process forked" in error.message else 4)

    process = forked(ask)
    process.join(10)
    process.kill()
    return process.exitcode


INHERITS = """
import subprocess
from flowfabric import App

app = App("inherits")

@app.task
def inherited() -> list[str]:
    command = ["/bin/sh", "-c", "cat; ls /dev/fd/"]
    return subprocess.run(command, close_fds=False, capture_output=True, text=True, timeout=20).stdout.split()
"""
"""Tells what a command gets from the worker beside its output, and that it does not wait for input."""


@pytest.mark.parametrize("task", [signals_from_thread, signals_from_loop])
async def test_a_signal_for_a_handlers_process_is_not_the_workers(
    backend: Backend, rig: Rig, task: object
) -> None:
    """SIGTERM and SIGINT end a process that a handler forked, at whatever moment, and the worker works on."""
    assert task in (signals_from_thread, signals_from_loop)
    chosen = signals_from_thread if task is signals_from_thread else signals_from_loop
    worker = Worker(backend, app)
    running = asyncio.create_task(worker.run(handle_signals=True))
    for _ in range(2):
        ended = await rig.run(chosen)
        assert isinstance(ended, ResultCompleted)
        assert chosen.decode_result(ended.result) == [-signal.SIGTERM] * 5 + [9]
    assert not running.done()
    signal.raise_signal(signal.SIGTERM)
    await running


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (exits_in_thread, [7, 1, 1, 0]),
        (exits_on_loop, [7, 1, 1, 0]),
        (asks_store_in_child, 3),
        (asks_context_in_child, 3),
    ],
)
async def test_a_forked_process_has_nothing_of_the_worker(
    backend: Backend, rig: Rig, task: AnyTask, expected: object
) -> None:
    """A forked child ends where its function does; the worker's store and the handler's context refuse there."""
    stores[:] = [backend]
    async with Worker(backend, app):
        for _ in range(2):
            ended = await rig.run(task)
            assert isinstance(ended, ResultCompleted)
            assert ended.result is not None
            assert json.loads(ended.result.data) == expected


async def test_a_command_inherits_nothing_of_a_supervised_worker(tmp_path: Path) -> None:
    """Files, sockets and the pipe to the parent are closed for it, and its standard input is at its end."""
    url = f"sqlite:///{tmp_path}/a.db"
    source = tmp_path / "inherits.py"
    source.write_text(INHERITS)
    async with opened(url) as (rig, _), worker_process(url, "--processes", "2", app=str(source)):
        ended = await rig.result(await rig.submit("inherited"))
    assert isinstance(ended, ResultCompleted)
    assert ended.result is not None
    # One more is the folder that is listed.
    assert json.loads(ended.result.data) == ["0", "1", "2", "3"]
