"""Reading the worker registry, which is listed in the order of names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from flowfabric.contract.ids import Namespace, WorkerInstance
from flowfabric.contract.paging import pages
from flowfabric.contract.worker import WorkerInfo, WorkerList, WorkerPage


async def find_worker(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace, instance: WorkerInstance
) -> WorkerInfo | None:
    """Return a registered instance, alive or not; None when it is not known."""
    async for page in pages(read, WorkerList(namespace=namespace, cursor=instance[:-1] or None)):
        for found in page.workers:
            if found.worker_instance >= instance:
                return found if found.worker_instance == instance else None
    return None


async def all_workers(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace
) -> list[WorkerInfo]:
    """Return every registered instance, alive or not."""
    return [each async for page in pages(read, WorkerList(namespace=namespace)) for each in page.workers]
