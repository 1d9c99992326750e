"""The store's gauges."""

from __future__ import annotations

from flowfabric import Client, backends
from flowfabric.contract.worker import WorkerRegister
from flowfabric.engine.survey import Survey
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
