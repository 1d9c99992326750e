"""Tasks with `process=True` run in processes of their own, which are ended for good."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from flowfabric.client.http import HttpStores
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import ExecutionNotActive, LeaseExpired, Misuse
from flowfabric.contract.execution import ExecutionCancel, ResultCompleted, ResultFailed
from flowfabric.contract.signal import SignalDecide
from flowfabric.contract.states import CancelSource, PublicState
from flowfabric.contract.suspension import WaitpointList
from flowfabric.server.run import running
from flowfabric.worker import App, Context, RetryableError, SyncContext, Worker
from tests.worker.rig import Rig, opened, until
from tests.worker.test_processes import is_alive, outcome, worker_process

PROGRAM = """
from flowfabric import App, Misuse
from flowfabric.worker import Worker

app = App("program")

@app.task(process=True)
def job() -> None:
    return

{guard}
    try:
        Worker(None, app)
        print("made")
    except Misuse as error:
        print("refused", error)
"""

app = App("own")


@app.task(process=True)
def plain(ctx: SyncContext, word: str) -> list[Any]:
    """Do all that a context offers."""
    ctx.stream({"word": word})
    ctx.progress(50, word)
    if not ctx.is_resumed:
        ctx.delay("1ms")
    return [os.getpid(), ctx.attempt, ctx.is_lease_healthy, ctx.is_cancelled]


@app.task(process=True, retries=1, backoff="1ms")
async def awaits(ctx: Context, word: str) -> list[Any]:
    await ctx.stream({"word": word})
    if ctx.attempt == 0:
        raise RetryableError("not yet")
    return [os.getpid(), ctx.attempt, ctx.is_lease_healthy, ctx.is_cancelled]


@app.task(process=True)
async def rests(ctx: Context) -> str:
    await ctx.sleep("rest", "1ms")
    return (await ctx.callback("answer")).url


@app.task(process=True)
async def goes_on(ctx: Context) -> bool:
    await ctx.wait_for_signal("go")
    return ctx.is_resumed


@app.task(process=True)
async def writes_and_rests(ctx: Context) -> str:
    await ctx.stream("a line")
    await ctx.sleep("rest", "1s")
    return "rested"


@app.task(process=True)
def stays(folder: str) -> None:
    """Start a process of one's own, say who runs, and never return."""
    child = subprocess.Popen(["sleep", "600"])
    Path(folder, "pids.part").write_text(f"{os.getpid()} {child.pid}")
    Path(folder, "pids.part").rename(Path(folder, "pids"))
    while True:
        time.sleep(600)  # sleeps: until it is killed


@app.task(process=True, max_lost_processes=2)
def dies() -> None:
    os._exit(7)


async def pids(folder: Path) -> list[int]:
    mark = folder / "pids"
    await until(mark.exists, 100)
    return [int(pid) for pid in mark.read_text().split()]


@pytest.mark.parametrize(("task", "attempt"), [(plain, 0), (awaits, 1)])
async def test_a_handler_does_the_same_in_a_process_of_its_own(
    backend: Backend, rig: Rig, task: object, attempt: int
) -> None:
    """Input, context, retries and result are those of any task; only the process is another one."""
    async with Worker(backend, app):
        execution_id = await rig.submit(plain if task is plain else awaits, word="hallo")
        result = await outcome(rig, execution_id)
    assert isinstance(result, ResultCompleted)
    assert result.result is not None
    pid, *rest = json.loads(result.result.data)
    assert pid != os.getpid()
    assert rest == [attempt, True, False]
    assert [frame.payload.data for frame in await rig.frames(execution_id)] == [b'{"word":"hallo"}'] * (
        1 + attempt
    )


async def test_a_default_timeout_of_sockets_ends_no_process(backend: Backend, rig: Rig) -> None:
    socket.setdefaulttimeout(30)
    try:
        async with Worker(backend, app):
            result = await outcome(rig, await rig.submit(plain, word="hallo"))
    finally:
        socket.setdefaulttimeout(None)
    assert isinstance(result, ResultCompleted)
    assert result.attempt_index == 0


async def test_a_handler_waits_and_tells_others_where_to_answer(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a process of its own, too, a handler waits without holding anything, and knows the worker's server."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    async with running(backend) as url:
        stores = HttpStores(url)

        async with Worker(stores, app):
            result = await Rig(stores).run(rests)
        await stores.close()
    assert isinstance(result, ResultCompleted) and result.result is not None
    assert result.result.data.decode() == f'"{url}/v1/signals"'


@pytest.mark.parametrize("refusal", [LeaseExpired, ExecutionNotActive])
async def test_a_lease_that_is_lost_after_the_handler_fails_nothing(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch, refusal: type[Exception]
) -> None:
    """The process drops the attempt, as a worker does, and the next lease goes on."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    store, refused = backend.step.store, []

    async def refuse_once(command: Any) -> Any:
        if refused:
            return await store(command)
        refused.append(command)
        raise refusal

    monkeypatch.setattr(backend.step, "store", refuse_once)
    with capture_logs() as logs:
        async with Worker(backend, app, lease_ttl=1):
            result = await outcome(rig, await rig.submit(writes_and_rests))
    assert refused and isinstance(result, ResultCompleted)
    assert "process_lost" not in [each["event"] for each in logs]


async def test_a_handler_knows_that_it_goes_on(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a process of its own, too, a handler that comes back from a wait is told that it was here before."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    async with Worker(backend, app):
        execution_id = await rig.submit(goes_on)

        async def waits() -> bool:
            return (await rig.describe(execution_id)).public_state is PublicState.SUSPENDED

        await until(waits)
        page = await backend.suspension.list_waitpoints(WaitpointList(execution_id=execution_id))
        signal = SignalDecide(execution_id=execution_id, waitpoint_id=page.waitpoints[0].waitpoint_id)
        await backend.signal.decide(signal)
        result = await rig.result(execution_id)
    assert isinstance(result, ResultCompleted) and result.result is not None
    assert result.result.data == b"true"


async def test_a_cancel_ends_the_process_and_what_it_started(
    backend: Backend, rig: Rig, tmp_path: Path
) -> None:
    """A function that would never return is gone a moment after its execution was cancelled."""
    async with Worker(backend, app, lease_ttl=0.3):
        execution_id = await rig.submit(stays, folder=str(tmp_path))
        running = await pids(tmp_path)
        await backend.execution.cancel(
            ExecutionCancel(execution_id=execution_id, source=CancelSource.OPERATOR_OVERRIDE)
        )
        await until(lambda: not any(map(is_alive, running)))


async def test_the_process_ends_with_its_worker(tmp_path: Path) -> None:
    """When a worker is killed, what it runs in other processes ends, too: others take it over."""
    url = f"sqlite:///{tmp_path}/a.db"
    async with opened(url) as (rig, _), worker_process(url, app=__file__) as process:
        await rig.submit(stays, folder=str(tmp_path))
        running = await pids(tmp_path)
        process.kill()
        await until(lambda: not any(map(is_alive, running)))


@pytest.mark.parametrize("system", ["linux", "macos"])
async def test_a_process_that_dies_is_no_retry(
    backend: Backend, rig: Rig, system: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The execution is taken up again until its limit of lost processes, then fails and says how they ended."""
    if system == "macos":  # where Python has had it since 3.13 only
        monkeypatch.delattr(os, "waitid", raising=False)
    async with Worker(backend, app):
        execution_id = await rig.submit(dies)
        result = await outcome(rig, execution_id)
    assert isinstance(result, ResultFailed)
    assert result.category == "process_lost"
    assert result.message == "2 processes died while running it; the last time it exited with code 7"
    attempts = (await backend.attempt.list(AttemptList(execution_id=execution_id))).attempts
    assert [attempt.attempt_type for attempt in attempts] == ["initial", "reclaim"]


async def test_a_task_that_no_process_finds_is_misuse(backend: Backend) -> None:
    """A task that is made inside a function is refused when the worker is made, not when it runs."""
    hidden = App("hidden")

    @hidden.task(process=True)
    def local() -> None:
        return

    with pytest.raises(Misuse, match="top level of a module"):
        Worker(backend, hidden)


@pytest.mark.parametrize(("guard", "said"), [('if __name__ == "__main__":', "made"), ("if True:", "refused")])
def test_a_program_that_would_begin_anew_is_misuse(tmp_path: Path, guard: str, said: str) -> None:
    """Another process imports the program's own file: that must not start its work again."""
    program = tmp_path / "program.py"
    program.write_text(PROGRAM.format(guard=guard))
    done = subprocess.run([sys.executable, program], capture_output=True, check=False, text=True, timeout=60)
    assert said in done.stdout + done.stderr
