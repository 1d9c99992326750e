"""A worker's long poll for lost leases outlasts wake-ups that bring no news for it."""

from __future__ import annotations

import contextlib

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.sqlite.backend import open_backend
from flowfabric.backends.wakeups import deliver
from flowfabric.contract.ids import WorkerInstance
from flowfabric.contract.worker import WorkerListen
from flowfabric.virtual_time import VirtualLoop


def test_waking_all_waiters_does_not_end_it() -> None:
    """While another process writes, that happens each second, and would cost each worker a request."""

    async def seconds_waited() -> float:
        backend = await open_backend("sqlite:///:memory:", clock=ManualClock())
        began = loop.time()
        for second in range(1, 5):
            loop.call_later(second, lambda: deliver(backend.wakeups.wake_all()))
        await backend.worker.listen(WorkerListen(worker_instance=WorkerInstance("w-1"), wait_ms=20_000))
        await backend.close()
        return loop.time() - began

    with contextlib.closing(VirtualLoop(lambda _: None)) as loop:
        assert round(loop.run_until_complete(seconds_waited())) == 20
