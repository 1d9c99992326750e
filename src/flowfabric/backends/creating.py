"""The outcome of a batch of creates, which each store carries out in chunks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import TypeVar

from flowfabric.contract.errors import FlowFabricError, OutcomeUnknown
from flowfabric.contract.execution import (
    ExecutionCreated,
    ExecutionDuplicate,
    ExecutionsCreated,
    ItemRefused,
)

Reply = TypeVar("Reply")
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
        return ExecutionsCreated(results=tuple(map(item_of, outcomes)))
    if not any(isinstance(each, Created | OutcomeUnknown) for each in (*failures, *outcomes)):
        raise failures[0]
    message = f"part of the batch was created, then: {failures[0].message}; repeat the batch"
    raise OutcomeUnknown(message) from failures[0]


def item_of(found: Reply | FlowFabricError) -> Reply | ItemRefused:
    """Return the outcome of one command as an item of a batch's reply."""
    if not isinstance(found, FlowFabricError):
        return found
    return ItemRefused(
        code=found.code, message=found.message, retryable=found.retryable, details=found.details
    )
