"""Reading the worker registry, which is listed in the order of names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from flowfabric.contract.ids import Namespace, WorkerInstance
from flowfabric.contract.worker import WorkerInfo, WorkerList, WorkerPage


async def find_worker(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace, instance: WorkerInstance
) -> WorkerInfo | None:
    """Return a registered instance, alive or not; None when it is not known."""
    command = WorkerList(namespace=namespace, cursor=instance[:-1] or None)
    while True:
        page = await read(command)
        for found in page.workers:
            if found.worker_instance >= instance:
                return found if found.worker_instance == instance else None
        if page.next_cursor is None:
            return None
        command = msgspec.structs.replace(command, cursor=page.next_cursor)


async def all_workers(
    read: Callable[[WorkerList], Awaitable[WorkerPage]], namespace: Namespace
) -> list[WorkerInfo]:
    """Return every registered instance, alive or not."""
    page = await read(WorkerList(namespace=namespace))
    found = list(page.workers)
    while page.next_cursor is not None:
        page = await read(WorkerList(namespace=namespace, cursor=page.next_cursor))
        found += page.workers
    return found
