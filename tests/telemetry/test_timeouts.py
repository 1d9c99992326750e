"""A timeout is counted, logged and reported once, whether the store or the worker notices it first."""

import asyncio

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Client, backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.lease import LeaseClaim
from flowfabric.engine.timers import run_due
from flowfabric.telemetry import metrics, sentry
from flowfabric.worker import Worker
from flowfabric.worker.attempt import CURRENT
from flowfabric.worker.errors import ATTEMPT_TIMEOUT


def count(outcome):
    return (
        metrics.REGISTRY.get_sample_value("ff_attempt_outcome_total", {"lane": "default", "outcome": outcome})
        or 0
    )


@pytest.fixture
async def timed():
    clock = ManualClock()
    backend = await backends.connect("sqlite:///:memory:", clock=clock)
    yield backend, clock
    await backend.close()


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("noticed_by", ["timer alone", "timer", "renewal", "completion"])
async def test_a_timeout_is_announced_once(timed, noticed_by, retries, monkeypatch):
    (backend, clock), app, reports, ends, begun = timed, App("slow"), [], [], asyncio.Event()
    monkeypatch.setattr(sentry, "is_wanted", lambda: True)
    monkeypatch.setattr(sentry, "capture", reports.append)

    @app.task(timeout="20s", retries=retries, backoff="1h")
    async def slow(text: str) -> None:
        begun.set()
        if noticed_by != "timer alone":
            clock.advance(20_000)
            await asyncio.shield(run_due(backend))
        if noticed_by == "renewal":
            CURRENT.get().held.renew_now()
        elif noticed_by != "completion":
            CURRENT.get().cancel(ATTEMPT_TIMEOUT)
        if noticed_by != "completion":
            await asyncio.Event().wait()

    async def note_end(attempt, last):
        ends.append((attempt.lease.input.data, last.category))

    slow.on_end, before = note_end, (count("timeout"), count("cancelled"))
    with capture_logs() as lines:
        async with Worker(backend, app):
            await Client(backend).submit(slow, "a")
            await begun.wait()
    assert (count("timeout") - 1, count("cancelled")) == before
    assert [(each.category, each.is_final) for each in reports] == [(ATTEMPT_TIMEOUT, not retries)]
    assert [each["category"] for each in lines if each["event"] == "attempt_failed"] == [ATTEMPT_TIMEOUT]
    assert ends == ([] if retries else [(b'{"text":"a"}', ATTEMPT_TIMEOUT)])


async def test_a_lease_that_runs_out_is_counted(timed):
    (backend, clock), before = timed, count("lost")
    await Client(backend).submit("any")
    await backend.lease.claim(LeaseClaim(worker_id="w", worker_instance="w-1", lanes=("default",)))
    for _ in range(2):
        clock.advance(600_000)
        await run_due(backend)
    assert count("lost") == before + 1
