"""The names that a server or store knows, so that a mistyped one is noticed and its neighbour suggested.

Queues and tasks exist from first use, so only a comparison with the names in use reveals a typing mistake.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from flowfabric.cli import output
from flowfabric.cli.awaiting import ANSWER_WITHIN_S
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.ids import DEFAULT_LANE, DEFAULT_NAMESPACE, Namespace
from flowfabric.contract.lane import LaneList
from flowfabric.contract.paging import pages
from flowfabric.contract.worker import WorkerInfo, WorkerList
from flowfabric.deadlines import within

UNKNOWN_MAX: Final = 5

if TYPE_CHECKING:
    from flowfabric.client.facade import Client


async def read_lanes(client: Client) -> set[str]:
    """Return the queues that work or a worker has used, and the default one."""
    used = {info.lane async for page in pages(client.stores.lane.list, LaneList()) for info in page.lanes}
    workers = await read_workers(client, DEFAULT_NAMESPACE)
    return {DEFAULT_LANE, *used, *(lane for worker in workers for lane in worker.lanes)}


async def read_workers(client: Client, namespace: str, *, with_leases: bool = False) -> list[WorkerInfo]:
    """Return the registered workers of a namespace."""
    query = WorkerList(namespace=Namespace(namespace), without_leases=not with_leases)
    return [info async for page in pages(client.stores.worker.list, query) for info in page.workers]


def suggest(name: str, known: Collection[str]) -> str:
    """Return a question that names the known name nearest to a mistyped one; empty when none is near."""
    near = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    return f"; did you mean {near[0]}?" if near else ""


async def say_unknown(client: Client, namespace: str, kinds: Collection[str]) -> None:
    """Name tasks that no worker has announced: they may be mistyped. It never fails, as the runs exist already."""
    try:
        async with within(ANSWER_WITHIN_S):
            workers = await read_workers(client, namespace)
    except (FlowFabricError, TimeoutError):
        return
    announced = {kind for worker in workers for kind in worker.kinds}
    for kind in sorted(set(kinds) - announced)[:UNKNOWN_MAX]:
        output.note(
            f"no worker has announced the task {kind}: it waits until one does{suggest(kind, announced)}"
        )
