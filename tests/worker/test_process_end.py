"""No task keeps a stopped worker alive, holds up a running one for good, or ends its supervisor."""

from __future__ import annotations

import asyncio
import bdb
import json
import signal
import sys
from asyncio.subprocess import PIPE

import pytest

from flowfabric.contract.execution import ResultCompleted
from flowfabric.worker import loop_watch
from tests.worker.rig import opened, until
from tests.worker.test_processes import ROOT, ended, logged_event, outcome, worker_process

APP = "tests/worker/stubborn_app.py"


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/a.db"


async def completes(rig, task: str, **arguments) -> bool:
    return isinstance(
        await outcome(rig, await rig.submit(task, json.dumps(arguments).encode())), ResultCompleted
    )


@pytest.mark.parametrize(
    "names", [["executor", "branch"], ["process pool", "thread", "pool"], ["process"]], ids=" ".join
)
async def test_a_stopped_worker_ends(url, names) -> None:
    """Python waits when the loop closes, when the main thread ends, and in an exit handler."""
    command = ["-m", "flowfabric", "worker", APP, "--store", url, "--drain-timeout", "100ms"]
    async with opened(url) as (rig, _):
        process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT, stderr=PIPE)
        try:
            assert await completes(rig, "leaves", names=names)
            process.terminate()
            code, logged = await ended(process)  # a child that lives would keep the pipe open
        finally:
            if process.returncode is None:
                process.kill()
    assert (code, logged.count("exit handlers ran")) == (0, 1), logged


async def test_a_process_of_a_task_reports_beside_its_leftovers(url) -> None:
    async with opened(url) as (rig, _), worker_process(url, app=APP):
        assert await completes(rig, "leaves_apart", names=["executor", "branch"])
        assert await completes(rig, "leaves_no_thread")


@pytest.mark.parametrize("options", [(), ("--processes", "2")], ids=["alone", "supervised"])
async def test_a_run_that_blocks_its_worker_for_good_goes_on_apart(url, options) -> None:
    async with (
        opened(url, engine=False) as (rig, _),
        worker_process(url, "--lease-ttl", "2", *options, app=APP) as process,
    ):
        assert await completes(rig, "blocks")
        await logged_event(process, "event_loop_stuck")


async def test_a_blocked_worker_without_leases_starts_again(url) -> None:
    async with opened(url) as (rig, _), worker_process(url, "--lease-ttl", "2", app=APP) as process:
        await logged_event(process, "worker_started")  # it publishes the timeout
        await rig.submit("blocks_past_its_timeout")
        await logged_event(process, "event_loop_stuck")
        assert await completes(rig, "leaves", names=[])


async def test_threads_that_hang_hold_up_no_later_step(url) -> None:
    async with opened(url) as (rig, _), worker_process(url, "--drain-timeout", "0.1", app=APP) as process:
        await logged_event(process, "worker_started")  # it publishes the timeout
        assert not await completes(rig, "fills_the_pool")
        assert await completes(rig, "needs_a_thread")


@pytest.mark.parametrize("loop", ["auto", "asyncio"])
async def test_ctrl_c_ends_a_blocked_worker(url, loop) -> None:
    async with opened(url) as (rig, _), worker_process(url, app=APP, FLOWFABRIC_EVENT_LOOP=loop) as process:
        await rig.submit("blocks")
        await logged_event(process, "event_loop_blocked")
        await until(lambda: process.returncode is not None or bool(process.send_signal(signal.SIGINT)))
        assert process.returncode in (-signal.SIGINT, 255)  # asyncio has 255 if `send_signal` has reaped it


@pytest.mark.parametrize("how", ["exit", "cancel"])
async def test_a_run_that_ends_the_event_loop_ends_no_second_worker(url, how) -> None:
    async with opened(url) as (rig, _):
        run = await rig.submit("ends_the_loop", json.dumps({"how": how}).encode())
        async with worker_process(url, app=APP) as process:
            assert "sys.exit() in a branch" in (await ended(process))[1]
        async with worker_process(url, app=APP):
            assert isinstance(await rig.result(run), ResultCompleted)


async def test_a_breakpoint_is_known() -> None:
    watch, seen = loop_watch.LoopWatch(60), []
    debugger = bdb.Bdb()
    debugger.user_line = lambda _: seen.append(watch.is_at_breakpoint)
    debugger.runcall(lambda: None)
    assert (seen, watch.is_at_breakpoint) == ([True], False)


async def test_a_freeze_of_the_process_is_no_blocked_loop(monkeypatch) -> None:
    times = [0.0]
    monkeypatch.setattr(loop_watch, "clock_of", lambda _: lambda: times[-1])
    watch = loop_watch.LoopWatch(60)
    watch.look(pings=True)
    times.append(3_600)
    assert watch.look(pings=True) == loop_watch.LOOK_GAP_MAX_S


async def test_no_exit_code_of_a_task_ends_the_supervisor(url) -> None:
    """It reports the death, too: the lease would outlast the test."""
    async with (
        opened(url) as (rig, _),
        worker_process(url, "--processes", "2", "--lease-ttl", "600", app=APP),
    ):
        for code in (0, 2):
            assert await completes(rig, "exits", code=code)
