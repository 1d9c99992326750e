"""Sending many signals: chunks that fit one request, in order, each signal with its own outcome."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from flowfabric.client.batches import next_chunk
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError, PayloadTooLarge, from_code
from flowfabric.contract.execution import ItemRefused
from flowfabric.contract.signal import (
    SignalAccepted,
    SignalDeliver,
    SignalDeliverMany,
    SignalDuplicate,
    SignalsDelivered,
)

CHUNK_BYTES: Final = limits.BODY_PAYLOAD_MAX - 16 * 1024
"""Of a request's body, as estimated from above."""
SIGNAL_BYTES: Final = 128
"""Room for the names of a signal's fields."""

Outcome = bool | FlowFabricError
"""Whether the run goes on by the signal, or why it was refused."""


async def deliver_all(
    deliver_many: Callable[[SignalDeliverMany], Awaitable[SignalsDelivered]], signals: Sequence[SignalDeliver]
) -> list[Outcome]:
    """Send every signal, chunk by chunk, and return one outcome per signal in the order given.

    Raises: what a request failed with. Later signals were not sent then; with the same keys all can be sent again.
    """
    outcomes: list[Outcome] = []
    while len(outcomes) < len(signals):
        chunk = next_chunk(signals, len(outcomes), limits.CREATE_MANY_MAX, CHUNK_BYTES, _request_bytes)
        try:
            delivered = await deliver_many(SignalDeliverMany(signals=tuple(chunk)))
        except PayloadTooLarge as error:
            if len(chunk) > 1:
                raise
            outcomes.append(error)
        else:
            outcomes += map(_outcome, delivered.results)
    return outcomes


def _request_bytes(signal: SignalDeliver) -> int:
    # A control character becomes six bytes in JSON.
    texts = len(signal.waitpoint_token) + len(signal.name) + len(signal.idempotency_key or "")
    return SIGNAL_BYTES + texts * 6 + len(signal.payload.data)


def _outcome(result: SignalAccepted | SignalDuplicate | ItemRefused) -> Outcome:
    if isinstance(result, ItemRefused):
        return from_code(result.code, result.message, result.details)
    return isinstance(result, SignalAccepted) and result.resumed
