"""The input of a leased run. A lease carries it as it is stored: encoded, and without the results of other members."""

from __future__ import annotations

from functools import partial

from flowfabric.client.merged_results import read_context
from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionReadContext
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import MERGED_TAG
from flowfabric.payloads.reading import is_encoded, read_input
from flowfabric.worker.leases import HeldLease


async def read_whole_input(stores: Stores, held: HeldLease) -> Payload:
    """Return the input as its task gets it. Raises: `KeyMissing`, `Corrupt`, `InvalidInput`, `PayloadTooLarge`."""
    lease = held.lease
    if MERGED_TAG in lease.tags:
        command = ExecutionReadContext(execution_id=lease.execution_id)
        return (await held.persist(partial(read_context, stores), command)).input
    return await held.persist(read_input, lease) if is_encoded(lease.input) else lease.input
