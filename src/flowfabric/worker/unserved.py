"""Tasks that runs wait for and no worker has: renamed, removed, or forgotten in a deploy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from flowfabric.backends.registered import all_workers
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ExecutionCount
from flowfabric.contract.ids import Namespace
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import TERMINAL_STATES, PublicState
from flowfabric.deadlines import within
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.worker")

ANSWER_WITHIN_S: Final = 10.0
NAMED_MAX: Final = 20


async def find_unserved(stores: Stores, namespace: Namespace) -> Mapping[str, int]:
    """Return how many runs wait for each task that no worker has, the most first."""
    found: Counter[str] = Counter()
    for each in (await stores.execution.count(ExecutionCount(namespace=namespace))).counts:
        if each.public_state not in (*TERMINAL_STATES, PublicState.ACTIVE) and each.lane != FLOW_LANE:
            found[each.kind] += each.count
    for worker in await all_workers(stores.worker.list, namespace) if found else ():
        if worker.alive and not worker.draining:
            if not worker.kinds:  # it takes every task
                return {}
            for kind in worker.kinds:
                found.pop(kind, None)
    return dict(found.most_common(NAMED_MAX))


async def warn_of_unserved(stores: Stores, namespace: Namespace, tasks: Collection[str]) -> None:
    """Log tasks that runs wait for and no worker has. It fails nothing: an answer is only good to have."""
    try:
        async with within(ANSWER_WITHIN_S):
            unserved = await find_unserved(stores, namespace)
    except (FlowFabricError, TimeoutError):
        return
    unserved = {kind: count for kind, count in unserved.items() if kind not in tasks}
    if unserved:
        _LOG.warning(
            "runs_without_worker",
            waiting=unserved,
            next="no worker has these tasks: start one, or, if a task of yours was named so, add formerly= to it",
        )
