"""The outcome of a batch of creates, which each store carries out in chunks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence

from flowfabric.contract.errors import FlowFabricError, OutcomeUnknown
from flowfabric.contract.execution import (
    ExecutionCreated,
    ExecutionDuplicate,
    ExecutionsCreated,
    ItemRefused,
)

Created = ExecutionCreated | ExecutionDuplicate
Outcome = Created | FlowFabricError


async def create_chunks(chunks: Iterable[Awaitable[Sequence[Outcome]]]) -> ExecutionsCreated:
    """Wait for all chunks of a batch.

    Raises: the error of a chunk that failed as a whole; OutcomeUnknown instead if any run may have been created.
    """
    outcomes: list[Outcome] = []
    failures: list[FlowFabricError] = []
    for found in await asyncio.gather(*chunks, return_exceptions=True):
        if isinstance(found, FlowFabricError):
            failures.append(found)
        elif isinstance(found, BaseException):
            raise found
        else:
            outcomes += found
    if not failures:
        return ExecutionsCreated(results=tuple(map(_result_of, outcomes)))
    if not any(isinstance(each, Created | OutcomeUnknown) for each in (*failures, *outcomes)):
        raise failures[0]
    message = f"part of the batch was created, then: {failures[0].message}; repeat the batch"
    raise OutcomeUnknown(message) from failures[0]


def _result_of(found: Outcome) -> Created | ItemRefused:
    if not isinstance(found, FlowFabricError):
        return found
    return ItemRefused(
        code=found.code, message=found.message, retryable=found.retryable, details=found.details
    )
