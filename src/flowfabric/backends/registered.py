"""Reading the worker registry, which is listed in the order of names. Leases are not counted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from flowfabric.contract.ids import Namespace, WorkerInstance
from flowfabric.contract.paging import pages
from flowfabric.contract.worker import WorkerInfo, WorkerList, WorkerPage


async def find_worker(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace, instance: WorkerInstance
) -> WorkerInfo | None:
    """Return a registered instance, alive or not; None when it is not known."""
    async for page in pages(
        read, WorkerList(namespace=namespace, cursor=instance[:-1] or None, without_leases=True)
    ):
        for found in page.workers:
            if found.worker_instance >= instance:
                return found if found.worker_instance == instance else None
    return None


async def all_workers(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace
) -> list[WorkerInfo]:
    """Return every registered instance, alive or not."""
    command = WorkerList(namespace=namespace, without_leases=True)
    return [each async for page in pages(read, command) for each in page.workers]
