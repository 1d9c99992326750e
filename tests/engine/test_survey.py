"""The store's gauges."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from flowfabric import Client, backends
from flowfabric.backends.clock import ManualClock
from flowfabric.contract.execution import ExecutionDelay
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.worker import WorkerRegister
from flowfabric.engine.survey import Survey
from flowfabric.engine.timers import run_due
from tests.clock import Clock


async def test_workers_that_open_the_store_are_found_by_their_runs():
    backend, clock = await backends.connect("sqlite:///:memory:"), Clock()
    await backend.worker.register(
        WorkerRegister(worker_id="w", worker_instance="w-1", namespace="shop", lanes=("default",))
    )
    await Client(backend, namespace="shop").submit("count")
    whole, tenants = Survey(backend), Survey(backend, ["other"])
    for _ in range(2):
        await clock.advance(600)
        seen, seen_by_tenant = await whole.scrape(), await tenants.scrape()
    await backend.close()
    assert b'ff_workers{namespace="shop",state="alive"} 1.0' in seen
    assert b"shop" not in seen_by_tenant


async def test_a_run_has_not_waited_for_a_worker_while_it_slept():
    """It keeps its place in line, which is as old as the run."""
    time, clock, day_ms = ManualClock(start_ms=1_760_000_000_000), Clock(), 86_400_000
    backend = await backends.connect("sqlite:///:memory:", clock=time)
    survey = Survey(backend)

    async def waits_after(ms):
        time.advance(ms)
        await run_due(backend)
        await clock.advance(600)
        return [
            time.now_ms() / 1_000 - sample.value
            for family in text_string_to_metric_families((await survey.scrape()).decode())
            for sample in family.samples
            if sample.name == "ff_executions_oldest_timestamp_seconds" and sample.labels["state"] == "waiting"
        ]

    await Client(backend).submit("remind")
    assert await waits_after(60_000) == [60]
    claim = LeaseClaim(worker_id="w", worker_instance="w-1", lanes=("default",))
    (lease,) = (await backend.lease.claim(claim)).leases
    await backend.execution.delay(
        ExecutionDelay(
            execution_id=lease.execution_id, fence=lease.fence, delay_until_ms=time.now_ms() + day_ms
        )
    )
    found = [await waits_after(ms) for ms in (day_ms - 15_000, 15_000, 900_000)]
    await backend.close()
    assert found == [[], [15], [915]]
