"""When a call is sent again: which commands are safe to repeat, what is filled in to make them so, how long to wait.

A request that never reached a server may always be sent again. One that may have been carried out is sent again only
when the manifest says what makes its repetition harmless and the command has it. Refusals by the domain are answers:
they are never tried again here, whatever their `retryable` says, because only the caller knows whether to wait.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Iterator
from email.utils import parsedate_to_datetime
from typing import Final, TypeVar

import msgspec

from flowfabric.contract import ids
from flowfabric.contract.budget import BudgetReportUsage, BudgetReserve, BudgetSpend
from flowfabric.contract.errors import (
    FlowFabricError,
    LaneNotAccepting,
    OutcomeUnknown,
)
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionCreateMany,
    ExecutionsCreated,
    ItemRefused,
)
from flowfabric.contract.flow import FlowCreate
from flowfabric.contract.ids import AttemptId, ClaimId, ExecutionId, LeaseId, PartitionCounts
from flowfabric.contract.lease import LeaseClaim, LeaseClaimGranted
from flowfabric.contract.operations import Operation, Repeatable
from flowfabric.contract.schedule import ScheduleTrigger
from flowfabric.contract.signal import SignalDecide, SignalDeliver, SignalSend
from flowfabric.contract.transient import AFTER_UNKNOWN, TRANSIENT, is_rejection

BACKOFF_FIRST_S: Final = 0.05
BACKOFF_MAX_S: Final = 2.0
ROOM_S: Final = 0.1
"""A call is not sent again with less than this left: it would end in silence, and hide what the last answer said."""
RESENDS_MAX: Final = 1_000
"""A bound beside the deadline."""

Reply = TypeVar("Reply")


def is_transient(error: FlowFabricError) -> bool:
    """Say whether waiting a little and sending the same request is how to answer this error."""
    return error.retryable and isinstance(error, TRANSIENT)


def backoff_s(resends: int, retry_after_s: float | None) -> float:
    """Return how long to wait before the next sending: doubling, half to all of it, at least what the server asks."""
    ceiling = min(BACKOFF_FIRST_S * 2 ** min(resends, 16), BACKOFF_MAX_S)
    jittered = ceiling * (0.5 + secrets.randbelow(1_000) / 2_000)
    return max(jittered, retry_after_s or 0.0)


def retry_after_s(header: str | None) -> float | None:
    """Return how long a `Retry-After` asks to wait, which is seconds or a date; None when it says neither."""
    if header is None or not header.isascii():
        return None
    if header.isdigit() and len(header) < 10:
        return float(header)
    try:
        return max(0.0, parsedate_to_datetime(header).timestamp() - time.time())
    except (ValueError, OverflowError):
        return None


def lacks_id(command: msgspec.Struct) -> bool:
    """Say whether repeating this create would create again: it has neither id nor key."""
    if isinstance(command, ExecutionCreate):
        return command.execution_id is None and command.idempotency_key is None
    if isinstance(command, ExecutionCreateMany):
        return any(lacks_id(item) for item in command.executions)
    return False


def with_ids(
    command: msgspec.Struct,
    partitions: PartitionCounts | None = None,
    minted: Iterator[ExecutionId] | None = None,
) -> msgspec.Struct:
    """Fill in the ids that make the command safe to repeat and that its sender left out.

    Creates that `lacks_id` need `partitions` for a batch, and `minted` ids for a single one.
    """
    if isinstance(command, ExecutionCreateMany):
        if partitions is None or not lacks_id(command):
            return command
        fresh = ids.mint_execution_ids(partitions, ids.in_a_row(len(command.executions)))
        items = tuple(
            msgspec.structs.replace(item, execution_id=next(fresh)) if lacks_id(item) else item
            for item in command.executions
        )
        return msgspec.structs.replace(command, executions=items)
    if isinstance(command, ExecutionCreate):
        if minted is None or not lacks_id(command):
            return command
        return msgspec.structs.replace(command, execution_id=next(minted))
    if isinstance(command, SignalSend) and command.idempotency_key is None:
        return msgspec.structs.replace(command, idempotency_key=ids.mint_uuid())
    if isinstance(command, BudgetReportUsage | BudgetSpend | BudgetReserve) and not command.report_id:
        return msgspec.structs.replace(command, report_id=ids.mint_uuid())
    if isinstance(command, LeaseClaim) and command.claim_id is None:
        return msgspec.structs.replace(command, claim_id=ClaimId(ids.mint_uuid()))
    if isinstance(command, LeaseClaimGranted):
        return msgspec.structs.replace(
            command,
            lease_id=command.lease_id or LeaseId(ids.mint_uuid()),
            attempt_id=command.attempt_id or AttemptId(ids.mint_uuid()),
        )
    return command


def is_uncertain(error: FlowFabricError) -> bool:
    """Say whether a sending got no answer. A refusal of its repetition leaves its outcome open."""
    return isinstance(error, OutcomeUnknown) or AFTER_UNKNOWN in error.details


def tell_ids(error: FlowFabricError, command: msgspec.Struct) -> None:
    """Add to an unknown outcome under which ids to repeat it, where the client gave them."""
    if isinstance(command, ExecutionCreate) and command.execution_id is not None:
        error.details["execution_id"] = command.execution_id
    elif isinstance(command, ExecutionCreateMany):
        error.details["execution_ids"] = [item.execution_id or "" for item in command.executions]
    elif isinstance(command, FlowCreate) and command.flow_id is not None:
        error.details["execution_id"] = command.flow_id
    elif isinstance(command, BudgetReportUsage):
        error.details["report_id"] = command.report_id


def check_items(reply: ExecutionsCreated) -> None:
    """See whether a batch was answered for each of its items: a store of several servers may lose one's answer.

    Raises: `OutcomeUnknown` when it was not.
    """
    for item in reply.results:
        if isinstance(item, ItemRefused) and item.code == OutcomeUnknown.code:
            raise OutcomeUnknown(item.message)


async def answer_to(sending: Awaitable[Reply], unknown: FlowFabricError | None) -> Reply:
    """Await a sending; `unknown` is the error of an earlier one that may have been carried out.

    Raises: `unknown` instead of a rejection, and of the refusal of a closed queue: the earlier request may arrive once
    that is open again.
    """
    try:
        reply = await sending
    except FlowFabricError as error:
        if unknown is not None:
            if isinstance(error, LaneNotAccepting) or is_rejection(error):
                raise unknown from error
            error.details[AFTER_UNKNOWN] = True
        raise
    if unknown is not None and isinstance(reply, ExecutionsCreated):
        codes = (item.code for item in reply.results if isinstance(item, ItemRefused))
        if LaneNotAccepting.code in codes:
            raise unknown
    return reply


def is_repeatable(operation: Operation, command: msgspec.Struct) -> bool:
    """Say whether this very command may be sent twice with the effect of once."""
    match operation.repeatable:
        case Repeatable.NO:
            return False
        case Repeatable.ID:
            if isinstance(command, LeaseClaimGranted):
                return command.lease_id is not None and command.attempt_id is not None
            if isinstance(command, SignalDeliver | SignalDecide | SignalSend | ScheduleTrigger):
                return command.idempotency_key is not None
            return not lacks_id(command)
        case Repeatable.CLAIM_ID:
            return getattr(command, "claim_id", None) is not None
        case Repeatable.FENCE:
            return getattr(command, "fence", None) is not None
        case Repeatable.READ | Repeatable.SEQUENCE | Repeatable.NATURAL:
            return True
