"""The id of a workflow with an idempotency key. Nothing but the workflow itself remembers its key.

A key stands for a ring of ids. The latest workflow among them holds the key for a day and until its end; then the next
id follows. Submitters of one key so agree on the id without a write.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from typing import Final

from flowfabric.contract import ids, limits
from flowfabric.contract.errors import IdempotencyConflict
from flowfabric.contract.execution import ExecutionInfo, ExecutionReadInfo
from flowfabric.contract.flow import FlowFindId
from flowfabric.contract.ids import ExecutionId, PartitionCounts
from flowfabric.contract.states import TERMINAL_STATES, PublicState
from flowfabric.contract.transient import suppress_refusal

_KEYS: Final = uuid.UUID("6f1d3c52-8a51-4f0e-9b6c-0d6f3f1c7a11")
RUNS_OF_A_KEY: Final = 32
"""How many workflows that had the same key, one after the other, may be kept at once."""

ReadInfo = Callable[[ExecutionReadInfo], Awaitable[ExecutionInfo]]


async def find_id(read: ReadInfo, command: FlowFindId, counts: PartitionCounts, now_ms: int) -> ExecutionId:
    """Return the id of the workflow that holds a key, or else the id of its next one."""
    key = command.idempotency_key
    ring = _ring_of(command.namespace, key, counts)
    former = _ring_of(command.former_namespace or command.namespace, key, counts)
    found = await asyncio.gather(*(_read(read, each) for each in dict.fromkeys(ring + former)))
    kept = {info.execution_id: info for info in found if info is not None}
    # A former ring may have the workflows of several tenants.
    own = [
        info for info in kept.values() if info.namespace == command.namespace or not command.former_namespace
    ]
    latest = max(own, key=lambda info: info.created_at_ms, default=None)
    if latest is not None and _holds_key(latest, now_ms):
        return latest.execution_id
    at = ring.index(latest.execution_id) if latest is not None and latest.execution_id in ring else 0
    for following in ring[at:] + ring[:at]:
        if following not in kept:
            return following
    raise IdempotencyConflict(
        f"{RUNS_OF_A_KEY} earlier workflows with this key are still kept: add the date to it"
    )


def _holds_key(flow: ExecutionInfo, now_ms: int) -> bool:
    if flow.public_state is PublicState.EXPIRED and flow.started_at_ms is None:
        return False  # its submit was refused or broke off
    return (
        flow.public_state not in TERMINAL_STATES
        or now_ms < flow.created_at_ms + limits.DEDUP_WINDOW_DEFAULT_MS
    )


def _ring_of(namespace: str, key: str, counts: PartitionCounts) -> list[ExecutionId]:
    names = (f"{namespace}\0{key}" + (f"\0{n}" if n else "") for n in range(RUNS_OF_A_KEY))
    return [ids.mint_execution_id(counts, value=uuid.uuid5(_KEYS, name)) for name in names]


async def _read(read: ReadInfo, flow_id: ExecutionId) -> ExecutionInfo | None:
    with suppress_refusal():  # there is none, or a client of an earlier server may only submit
        return await read(ExecutionReadInfo(execution_id=flow_id))
    return None
