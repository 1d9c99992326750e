"""Submitting or signalling many: chunks that fit one request, in order, each item with its own outcome."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar, cast

from msgspec.structs import replace

from flowfabric.client.progress import Report
from flowfabric.client.resend import is_uncertain, lacks_id
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError, PayloadTooLarge, from_code
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionCreated,
    ExecutionCreateMany,
    ExecutionDuplicate,
    ExecutionsCreated,
    ItemRefused,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.signal import (
    SignalAccepted,
    SignalDeliver,
    SignalDeliverMany,
    SignalDuplicate,
    SignalsDelivered,
)

CHUNK_DEFAULT: Final = limits.CREATE_MANY_MAX
CHUNK_BYTES: Final = limits.BODY_BATCH_MAX - 512 * 1024
"""Of a request's body, as estimated from above."""

ITEM_BYTES: Final = 1_024
"""Room for an item's id, names and numbers."""

Item = TypeVar("Item")
Outcome = ExecutionCreated | ExecutionDuplicate | FlowFabricError
SIGNALS_CHUNK_BYTES: Final = limits.BODY_PAYLOAD_MAX - 16 * 1024

SIGNAL_BYTES: Final = 128
"""Room for the names of a signal's fields."""


def request_bytes(item: ExecutionCreate) -> int:
    """Return an upper bound of what an item takes in a request's body."""
    size = ITEM_BYTES + _text(item.kind, item.namespace, item.lane, item.creator, item.idempotency_key)
    for key, value in item.tags.items():
        size += _text(key, value) + 8
    if item.policy is not None:
        size += ITEM_BYTES
        if item.policy.routing_requirements is not None:
            size += _text(*item.policy.routing_requirements.required_capabilities)
        if item.policy.retry_policy is not None:
            size += _text(*item.policy.retry_policy.retryable_categories)
    # JSON is sent as it is, other bytes as base64.
    return size + len(item.input.data) * 4 // 3 + 4


def _text(*texts: str | None) -> int:
    # A control character becomes six bytes in JSON.
    return 6 * sum(map(len, filter(None, texts))) + 4 * len(texts)


def next_chunk(
    items: Sequence[Item],
    begin: int,
    count_max: int,
    bytes_max: int = CHUNK_BYTES,
    bytes_of: Callable[[Any], int] = request_bytes,
) -> Sequence[Item]:
    """Return the items of one request from `begin` on: one item at least, however large it is."""
    size = 0
    for index in range(begin, min(begin + count_max, len(items))):
        size += bytes_of(items[index])
        if size > bytes_max and index > begin:
            return items[begin:index]
    return items[begin : begin + count_max]


async def create_all(
    create_many: Callable[[ExecutionCreateMany], Awaitable[ExecutionsCreated]],
    items: Sequence[ExecutionCreate],
    *,
    count_max: int,
    report: Report,
) -> tuple[list[Outcome], FlowFabricError | None]:
    """Create every item, chunk by chunk, and return one outcome per item in the order given.

    A chunk that a proxy finds too large is sent again in smaller ones; an item that is too large by
    itself is refused alone. After any other failure nothing more is sent: it is returned beside the outcomes so far and
    says what became of the others and how to submit them again.

    Raises: what the first request failed with, when that means that no item was created.
    """
    outcomes: list[Outcome] = []
    items, bytes_max = [*items], CHUNK_BYTES
    sent = 0  # the items before this place may be there, also without an outcome
    while len(outcomes) < len(items):
        begin = len(outcomes)
        chunk = next_chunk(items, begin, count_max, bytes_max)
        try:
            created = await create_many(ExecutionCreateMany(executions=tuple(chunk)))
        except FlowFabricError as error:
            if is_uncertain(error):  # smaller chunks must be the same runs
                sent = max(sent, begin + len(chunk))
                for at, run_id in enumerate(cast("list[str]", error.details.get("execution_ids", ())), begin):
                    if run_id and lacks_id(items[at]):
                        items[at] = replace(items[at], execution_id=ExecutionId(run_id))
            if not isinstance(error, PayloadTooLarge):
                if not outcomes and not sent:
                    raise
                return outcomes, _after_failure(error, items, begin, sent - begin)
            if len(chunk) > 1:
                bytes_max = sum(map(request_bytes, chunk)) // 2
                continue
            outcomes.append(_at(error, begin))
        else:
            outcomes += [_outcome(result, index) for index, result in enumerate(created.results, begin)]
        report(len(outcomes), len(items))
    return outcomes, None


def _outcome(result: ExecutionCreated | ExecutionDuplicate | ItemRefused, index: int) -> Outcome:
    if isinstance(result, ItemRefused):
        return _at(from_code(result.code, result.message, result.details), index)
    return result


def _after_failure(
    error: FlowFabricError, items: Sequence[ExecutionCreate], begin: int, sent: int
) -> FlowFabricError:
    """Say of a failure what it means for the items from `begin` on, of which so many may be there."""
    answered = f"The {begin} items before were answered; " if begin else ""
    if sent <= 0:
        meaning = (
            f"{answered}the {len(items) - begin} from item {begin} on were not submitted: submit them again"
        )
    elif all(item.idempotency_key is not None for item in items[begin : begin + sent]):
        meaning = (
            f"{answered}the {sent} from item {begin} on may have been submitted, later ones were not. Submit them all "
            "again: with the same keys nothing is there twice"
        )
    else:
        meaning = (
            f"{answered}the {sent} from item {begin} on may have been submitted, later ones were not. So that nothing "
            "is there twice, submit these one by one, each with its `execution_id` from details['execution_ids']"
        )
        error.details["execution_ids"] = [item.execution_id or "" for item in items[begin : begin + sent]]
    return type(error)(f"{error.message}. {meaning}", **{**error.details, "index": begin})


def _at(error: FlowFabricError, index: int) -> FlowFabricError:
    return type(error)(error.message, **{**error.details, "index": index})


async def deliver_all(
    deliver_many: Callable[[SignalDeliverMany], Awaitable[SignalsDelivered]], signals: Sequence[SignalDeliver]
) -> list[bool | FlowFabricError]:
    """Send every signal, chunk by chunk, and return one outcome per signal in the order given.

    Raises: what a request failed with. Later signals were not sent then; with the same keys all can be sent again.
    """
    outcomes: list[bool | FlowFabricError] = []
    while len(outcomes) < len(signals):
        chunk = next_chunk(signals, len(outcomes), limits.CREATE_MANY_MAX, SIGNALS_CHUNK_BYTES, _signal_bytes)
        try:
            delivered = await deliver_many(SignalDeliverMany(signals=tuple(chunk)))
        except PayloadTooLarge as error:
            if len(chunk) > 1:
                raise
            outcomes.append(error)
        else:
            outcomes += map(_signal_outcome, delivered.results)
    return outcomes


def _signal_bytes(signal: SignalDeliver) -> int:
    # A control character becomes six bytes in JSON.
    texts = len(signal.waitpoint_token) + len(signal.name) + len(signal.idempotency_key or "")
    return SIGNAL_BYTES + texts * 6 + len(signal.payload.data)


def _signal_outcome(result: SignalAccepted | SignalDuplicate | ItemRefused) -> bool | FlowFabricError:
    if isinstance(result, ItemRefused):
        return from_code(result.code, result.message, result.details)
    return isinstance(result, SignalAccepted) and result.resumed
