"""Guards of fenced operations, in their one order, and the answers to repetitions.

The order is: a repetition gets its first answer; the execution must be active; its lease neither revoked nor recorded
as expired; the fence must match in every part given; and the store must have the writes that the fence follows. A lease
whose time is over is its holder's until the loss is recorded, which is what lets others take over: a holder that comes
back after an outage goes on.
"""

from __future__ import annotations

from functools import wraps
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec.structs import replace

from flowfabric.contract import write_numbers
from flowfabric.contract.attempt import FencedAnswer
from flowfabric.contract.errors import ExecutionNotActive, LeaseExpired, LeaseRevoked, Refused, StaleLease
from flowfabric.contract.execution import ExecutionRecord
from flowfabric.contract.payloads import Fence, HeldCommand
from flowfabric.contract.states import LifecyclePhase, OwnershipState
from flowfabric.rules.decision import Decision, Declared, Loaded
from flowfabric.rules.transitions import ANSWERS_KEPT, with_answer

Reply = TypeVar("Reply")

_LAST: Final = "last"
"""In the place of a digest: the entry is a mark, and no answer."""
_WRITES: Final = "writes"
"""In the place of an operation: the entry's digest has the numbers of a lease's writes."""
_NO_REPLY: Final = msgspec.Raw(b"{}")


class _Mark(msgspec.Struct):
    pass


def not_active(loaded: Loaded) -> ExecutionNotActive:
    """Build the refusal that lets a caller recognise what happened instead."""
    record = loaded.record
    return ExecutionNotActive(
        f"the run is {record.state.public_state.value}, not active",
        terminal_outcome=record.state.terminal_outcome.value,
        lease_epoch=record.lease_epoch,
        lifecycle_phase=record.state.lifecycle_phase.value,
        attempt_id=record.attempt.attempt_id if record.attempt is not None else None,
    )


def had_lease(loaded: Loaded, fence: Fence) -> Decision[bool]:
    """Reply whether a fence is of a lease that there was, and that has ended."""
    record = loaded.record
    attempts = (loaded.record.attempt, loaded.former)
    is_known = any(each is not None and each.attempt_id == fence.attempt_id for each in attempts)
    epoch = fence.lease_epoch if fence.lease_epoch is not None else record.lease_epoch + 1
    is_live = record.state.ownership_state is OwnershipState.LEASED and epoch == record.lease_epoch
    return Decision(reply=is_known and epoch <= record.lease_epoch and not is_live)


def answer_repetition(
    loaded: Loaded, fence: Fence | None, operation: str, digest: str, reply: Any
) -> Decision[Any] | None:
    """Return the first answer when this operation, under this fence, with this content, was carried out before."""
    if fence is None:
        return None
    for attempt in (loaded.record.attempt, loaded.former):
        if attempt is None or attempt.attempt_id != fence.attempt_id:
            continue
        for answer in attempt.answered:
            if (
                answer.lease_id == fence.lease_id
                and answer.lease_epoch == fence.lease_epoch
                and answer.operation == operation
                and answer.digest == digest
            ):
                try:
                    return Decision(reply=msgspec.json.decode(answer.reply, type=reply))
                except msgspec.MsgspecError:
                    return None  # stores once kept the replies of these operations in forms of their own
    return None


def answer_of(fence: Fence | None, operation: str, digest: str, reply: msgspec.Struct) -> FencedAnswer | None:
    """Build what is remembered of an operation; unfenced operations by an operator are not repeated by fence."""
    if fence is None or fence.lease_id is None or fence.lease_epoch is None:
        return None
    return FencedAnswer(
        operation=operation,
        lease_id=fence.lease_id,
        lease_epoch=fence.lease_epoch,
        digest=digest,
        reply=msgspec.Raw(msgspec.json.encode(reply)),
    )


def refuse(refusal: Refused) -> Decision[Any]:
    """Refuse and write nothing."""
    return Decision(refusal=refusal)


def guard(loaded: Loaded, fence: Fence | None) -> Decision[Any] | None:
    """Return a refusal, or None when the caller holds the live lease (or, without a fence, may act as if)."""
    record = loaded.record
    if record.state.lifecycle_phase is not LifecyclePhase.ACTIVE:
        return refuse(not_active(loaded))
    ownership = record.state.ownership_state
    lease = record.lease
    if ownership is OwnershipState.LEASE_REVOKED:
        return refuse(LeaseRevoked(reason=lease.lost_reason if lease is not None else None))
    if ownership is OwnershipState.LEASE_EXPIRED_RECLAIMABLE or lease is None:
        return refuse(LeaseExpired(expired_at_ms=lease.lost_at_ms if lease is not None else None))
    if fence is None:
        return None
    attempt = record.attempt
    if (
        fence.lease_id != lease.lease_id
        or fence.lease_epoch != lease.lease_epoch
        or attempt is None
        or fence.attempt_id != attempt.attempt_id
        or (fence.lane is not None and fence.lane != loaded.definition.lane)
        or (fence.route is not None and fence.route != loaded.definition.route)
    ):
        return refuse(StaleLease(lease_epoch=lease.lease_epoch))
    if fence.after and not write_numbers.has_all(kept := _find_writes(record), fence.after):
        problem = "the store has lost writes of this lease: send them again"
        return refuse(StaleLease(problem, lease_epoch=lease.lease_epoch, **{write_numbers.KEPT: kept}))
    return None


def _find_writes(record: ExecutionRecord) -> str:
    for each in record.attempt.answered if record.attempt is not None else ():
        if each.operation == _WRITES and each.lease_epoch == record.lease_epoch:
            return each.digest
    return ""


def note_write(record: ExecutionRecord, fence: Fence | None) -> ExecutionRecord:
    """Remember the number of an accepted write while its lease lasts, also if it has changed nothing else."""
    attempt, lease = record.attempt, record.lease
    if not (
        fence and fence.write and attempt and lease and record.state.ownership_state is OwnershipState.LEASED
    ):
        return record
    if (fence.lease_id, fence.lease_epoch) != (lease.lease_id, lease.lease_epoch):
        return record  # a repetition is answered under later leases too
    entry = FencedAnswer(
        operation=_WRITES,
        lease_id=lease.lease_id,
        lease_epoch=lease.lease_epoch,
        digest=write_numbers.add(_find_writes(record), fence.write, closes_gaps=True),
        reply=_NO_REPLY,
    )
    others = [each for each in attempt.answered if each.operation != _WRITES]
    return replace(record, attempt=replace(attempt, answered=(*others, entry)[-ANSWERS_KEPT:]))


def numbered(rule: Declared) -> Declared:
    """Have a rule about one run note the number of each write that it accepts."""

    @wraps(rule)
    def decide(loaded: Loaded, command: HeldCommand, now_ms: int, *args: Any, **more: Any) -> Decision[Any]:
        decision = rule(loaded, command, now_ms, *args, **more)
        if decision.refusal is not None:
            return decision
        record = decision.record or replace(loaded.record, last_mutation_at_ms=now_ms)
        noted = note_write(record, command.fence)
        return decision if noted is record else replace(decision, record=noted)

    return cast("Declared", decide)


def guard_journal(loaded: Loaded, fence: Fence | None) -> Decision[Any] | None:
    """As `guard`, for a step, waitpoint or call: none comes after the holder's last `step.restart`."""
    refused = guard(loaded, fence)
    if refused is None and has_sent_last(loaded, "step.restart"):
        return refuse(StaleLease("the run has begun anew since", lease_epoch=loaded.record.lease_epoch))
    return refused


def mark_last(record: ExecutionRecord, fence: Fence | None, operation: str) -> ExecutionRecord:
    """Remember that the holder has sent a command with `is_last`."""
    mark = answer_of(fence, operation, _LAST, _Mark())
    return replace(record, attempt=record.attempt and with_answer(record.attempt, mark))


def has_sent_last(loaded: Loaded, operation: str) -> bool:
    """Say whether the present holder has."""
    record = loaded.record
    for each in record.attempt.answered if record.attempt is not None else ():
        if each.digest == _LAST and each.operation == operation and each.lease_epoch == record.lease_epoch:
            return True
    return False
