"""A task stops in the same way whichever of its calls finds that its lease has ended."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Context
from flowfabric.backends import connect
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.execution import ExecutionCancel, ExecutionFail, ExecutionSetDeadline
from flowfabric.contract.states import CancelSource, FailureClass
from flowfabric.engine.timers import run_due
from flowfabric.worker import Worker
from flowfabric.worker.attempts import Attempts
from tests.worker.rig import Rig, until

app = App("reasons")


async def work(ctx: Context, call: str, folder: str) -> None:
    Path(folder, "begun").touch()
    try:
        while True:
            await (ctx.progress(1) if call == "progress" else ctx.stream("a word"))
            await (asyncio.sleep(0) if call == "stream" else ctx.flush())
    except asyncio.CancelledError as cancel:
        reasons = " or ".join({str(ctx.cancel_reason), str(cancel)})
        await asyncio.to_thread(Path(folder, "part").write_text, reasons)
        Path(folder, "part").rename(Path(folder, "reason"))
        raise


@app.task(timeout="1h")
async def inside(ctx: Context, call: str, folder: str) -> None:
    await work(ctx, call, folder)


@app.task(process=True)
async def apart(ctx: Context, call: str, folder: str) -> None:
    await work(ctx, call, folder)


@app.task(timeout="1s", retries=1, backoff="1h")
async def overruns(ctx: Context, call: str, folder: str) -> None:
    await work(ctx, call, folder)


@app.task(timeout="1s")
async def overruns_for_good(ctx: Context, call: str, folder: str) -> None:
    await work(ctx, call, folder)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def backend(clock: ManualClock):
    backend = await connect("sqlite:///:memory:", clock=clock)
    yield backend
    await backend.close()


@pytest.fixture(autouse=True)
def _no_notices(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr(rig.stores.worker, "listen", lambda _: asyncio.Event().wait())


async def end(rig: Rig, run, reason: str) -> None:
    source, execution = CancelSource.OPERATOR_OVERRIDE, rig.stores.execution
    if reason == "cancelled":
        await execution.cancel(ExecutionCancel(execution_id=run, source=source))
    elif reason == "execution_deadline":
        await execution.set_deadline(ExecutionSetDeadline(execution_id=run, deadline_at_ms=1))
        await run_due(rig.stores)
    else:
        await execution.fail(
            ExecutionFail(execution_id=run, fence=None, source=source, failure_class=FailureClass.PERMANENT)
        )


@pytest.mark.parametrize("call", ["progress", "stream", "flush"])
@pytest.mark.parametrize(
    ("task", "reason"),
    [(inside, "cancelled"), (inside, "execution_deadline"), (inside, "failed"), (apart, "cancelled")],
)
async def test_the_task_cleans_up_and_has_the_reason(rig: Rig, tmp_path: Path, task, reason, call) -> None:
    """Only a cancel or a deadline gives a process the time for that. A cancel is no cause for a warning."""
    with capture_logs() as lines:
        async with Worker(rig.stores, app, lease_ttl="1h"):
            run = await rig.submit(task, call=call, folder=str(tmp_path))
            await until((tmp_path / "begun").exists, 100)
            await end(rig, run, reason)
            await until((tmp_path / "reason").exists)
    assert (tmp_path / "reason").read_text() == reason
    assert reason != "cancelled" or not [line for line in lines if line["log_level"] == "warning"]
    assert task is apart or [line["reason"] for line in lines if line["event"] == "attempt_dropped"] == [
        reason
    ]


@pytest.mark.parametrize("call", ["progress", "stream", "flush"])
@pytest.mark.parametrize("task", [overruns, overruns_for_good])
async def test_the_store_is_first_to_see_a_timeout(
    rig: Rig, clock: ManualClock, tmp_path: Path, monkeypatch, task, call
) -> None:
    """The task has the same reason as from its worker's timer, and the log has the same line."""
    monkeypatch.setattr(Attempts, "_time_out", lambda *_: None)
    with capture_logs() as lines:
        async with Worker(rig.stores, app, lease_ttl="1h"):
            await rig.submit(task, call=call, folder=str(tmp_path))
            await until((tmp_path / "begun").exists)
            clock.advance(1_000)
            await run_due(rig.stores)
            await until((tmp_path / "reason").exists)
    assert (tmp_path / "reason").read_text() == "attempt_timeout"
    ends = [(line["event"], line.get("category")) for line in lines if line["event"].startswith("attempt_")]
    assert ends == [("attempt_failed", "attempt_timeout")]
