"""Giving back a lease that no handler has been told of, because a limit has no room: as if it had not been taken."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from flowfabric.contract.errors import StaleLease
from flowfabric.contract.execution import ExecutionRecord
from flowfabric.contract.lease import BY_LIMIT
from flowfabric.contract.payloads import Fence
from flowfabric.contract.states import (
    DELAYED,
    ELIGIBLE,
    AttemptRecordState,
    AttemptState,
    BlockingReason,
    LeaseEventName,
    StateVector,
)
from flowfabric.rules import fencing, transitions
from flowfabric.rules.decision import Decision, Loaded
from flowfabric.rules.lease_holder import accept


def turn_back(loaded: Loaded, fence: Fence, now_ms: int, until_ms: int | None = None) -> Decision[Any]:
    """Have an execution wait in its old place; an attempt that began with the lease has not begun.

    `until_ms`: it waits in line, and claims do not see it before.
    """
    refused = fencing.guard(loaded, fence)
    if refused is not None:
        return refused
    record = loaded.record
    attempt = record.attempt
    event = transitions.event(record, LeaseEventName.RELEASED, now_ms, reason=BY_LIMIT)
    if record.total_attempt_count == 1 and attempt is not None and attempt.lease_epoch == record.lease_epoch:
        state = _waiting(AttemptState.PENDING_FIRST_ATTEMPT, until_ms)
        after = _until(transitions.leave(record, state, now_ms, attempt=None), until_ms)
        return accept(loaded, replace(after, total_attempt_count=0, started_at_ms=None), None, event)
    if attempt is not None:
        attempt = replace(attempt, state=AttemptRecordState.SUSPENDED, timeout_at_ms=None)
    state = _waiting(AttemptState.ATTEMPT_INTERRUPTED, until_ms)
    after = _until(transitions.leave(record, state, now_ms, attempt=attempt), until_ms)
    return accept(loaded, after, None, event)


def deny_lease(loaded: Loaded, fence: Fence, now_ms: int, until_ms: int | None) -> Decision[Any]:
    """Do `turn_back` unless the lease was renewed: its worker then has it from another copy of the claim."""
    lease = loaded.record.lease
    if lease is not None and lease.renewed_at_ms is not None:
        return fencing.refuse(StaleLease(lease_epoch=lease.lease_epoch))
    return turn_back(loaded, fence, now_ms, until_ms)


def _waiting(attempt: AttemptState, until_ms: int | None) -> StateVector:
    return ELIGIBLE[attempt] if until_ms is None else DELAYED[BlockingReason.WAITING_FOR_DELAY, attempt]


def _until(record: ExecutionRecord, until_ms: int | None) -> ExecutionRecord:
    return record if until_ms is None else replace(record, not_before_ms=until_ms, blocking_detail=BY_LIMIT)
