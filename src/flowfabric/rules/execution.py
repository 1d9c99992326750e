"""Rules of executions: what each operation does to a loaded execution at `now_ms` on the store's clock.

Guards run in the manifest's order. Repetitions are answered also after later attempts started: `loaded.former` is the
superseded attempt that the fence names when it is not the current one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.attempt import Failure
from flowfabric.contract.creating import clamp_priority, lane_of, place
from flowfabric.contract.errors import (
    ExecutionNotEligible,
    ExecutionNotFound,
    ExecutionNotTerminal,
    FenceRequired,
    FlowAlreadyTerminal,
    InvalidBlockingReason,
    InvalidInput,
    MaxReplaysExhausted,
    Refused,
)
from flowfabric.contract.execution import (
    ExecutionBlock,
    ExecutionCancel,
    ExecutionCancelled,
    ExecutionChanged,
    ExecutionChangePriority,
    ExecutionDeadlineSet,
    ExecutionExpire,
    ExecutionExpireDone,
    ExecutionPriorityChanged,
    ExecutionPromote,
    ExecutionPromoted,
    ExecutionRecord,
    ExecutionReplay,
    ExecutionReplayed,
    ExecutionSetDeadline,
    ExecutionSetTags,
    ExecutionSettle,
    ExecutionSettled,
    ExecutionTagsSet,
    ExecutionTrim,
    ExecutionTrimmed,
    ExecutionUnblock,
    RetryScheduled,
)
from flowfabric.contract.indexing import index_entries, is_ready
from flowfabric.contract.lease import LeaseEvent
from flowfabric.contract.projections import info, is_unreleased
from flowfabric.contract.repetition import actor_of
from flowfabric.contract.states import (
    BLOCKED,
    BLOCKED_BY_REASON,
    ELIGIBLE,
    UNBLOCKABLE,
    CancelSource,
    EligibilityState,
    ExpireReason,
    FailureClass,
    LeaseEventName,
    LifecyclePhase,
    OwnershipState,
    PublicState,
    TerminalOutcome,
)
from flowfabric.rules import fencing, transitions
from flowfabric.rules.creating import KEY_HELD_MS, create, duplicate, duplicate_of, is_key_taken
from flowfabric.rules.decision import Decision, Loaded, decides
from flowfabric.rules.due_between import wakes_at
from flowfabric.rules.lease_holder import (
    accept,
    complete,
    delay,
    fail,
    fail_with,
    progress,
    wait_children,
)
from flowfabric.rules.rerunning import rerun
from flowfabric.rules.settling import settle as settle_together
from flowfabric.rules.step import STEPS_AND_WAITPOINTS, keep_before
from flowfabric.rules.view import View, together

# Stores take these from here, too.
__all__ = [
    "KEY_HELD_MS",
    "complete",
    "create",
    "delay",
    "duplicate",
    "duplicate_of",
    "fail",
    "index_entries",
    "info",
    "is_key_taken",
    "is_ready",
    "lane_of",
    "place",
    "progress",
    "wait_children",
]


@decides("execution.cancel")
def cancel(loaded: Loaded, command: ExecutionCancel, now_ms: int) -> Decision[ExecutionCancelled]:
    """Cancel in any state but a finished one; an active one needs the fence unless an operator or the system acts."""
    record = loaded.record
    execution_id = loaded.definition.execution_id
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        if record.state.terminal_outcome is TerminalOutcome.CANCELLED:
            return Decision(
                reply=ExecutionCancelled(
                    execution_id=execution_id, public_state=PublicState.CANCELLED, already=True
                )
            )
        return fencing.refuse(fencing.not_active(loaded))
    if command.by is CancelSource.LEASE_HOLDER:
        if record.state.lifecycle_phase is LifecyclePhase.ACTIVE and command.fence is None:
            return fencing.refuse(
                FenceRequired(
                    "an active run is cancelled by its lease's holder with the fence, or by an operator"
                )
            )
        if command.fence is not None:
            refused = fencing.guard(loaded, command.fence)
            if refused is not None:
                return refused
    failure = Failure(failure_class=FailureClass.CANCELLED, category="cancelled", message=command.reason)
    ended = transitions.end(loaded, TerminalOutcome.CANCELLED, now_ms, failure=failure)
    ended = replace(
        ended,
        failure=None,
        cancel_reason=command.reason,
        cancelled_by=command.actor or command.by.value,
    )
    leased = record.state.ownership_state is OwnershipState.LEASED
    event = transitions.event(
        record,
        LeaseEventName.RELEASED if leased else LeaseEventName.ENDED,
        now_ms,
        reason="cancelled",
        outcome=TerminalOutcome.CANCELLED,
        actor=actor_of(command.by, command.actor),
    )
    reply = ExecutionCancelled(execution_id=execution_id, public_state=PublicState.CANCELLED, already=False)
    return accept(loaded, ended, reply, event)


@decides("execution.replay", wants=lambda command: STEPS_AND_WAITPOINTS if command.from_step else ())
def replay(loaded: Loaded, command: ExecutionReplay, now_ms: int) -> Decision[ExecutionReplayed]:
    """Run a finished execution again: retries, takeovers and deadline start over, the result is cleared."""
    record = loaded.record
    execution_id = loaded.definition.execution_id
    expected = command.expected_replay_count
    if expected is not None and record.replay_count != expected:
        if is_repeated_replay(record, command):
            return Decision(
                reply=ExecutionReplayed(
                    execution_id=execution_id,
                    public_state=record.state.public_state,
                    replay_count=record.replay_count,
                )
            )
        return fencing.refuse(
            ExecutionNotEligible(
                f"it was rerun {record.replay_count} times", replay_count=record.replay_count
            )
        )
    if record.state.lifecycle_phase is not LifecyclePhase.TERMINAL:
        return fencing.refuse(ExecutionNotTerminal(public_state=record.state.public_state.value))
    if _was_never_released(loaded):
        return fencing.refuse(
            FlowAlreadyTerminal(
                "it was made for a workflow, call or schedule that broke off before it could begin"
            )
        )
    if record.is_related and _is_due_to_go(record, now_ms):
        # Timers that are due together are served in any order: its members may have gone before it.
        return fencing.refuse(ExecutionNotFound("retention is removing this run", execution_id=execution_id))
    again = rerun(loaded, now_ms, command.actor)
    if again is None or again.record is None:
        return fencing.refuse(MaxReplaysExhausted(replay_count=record.replay_count))
    reply = ExecutionReplayed(
        execution_id=execution_id,
        public_state=again.record.state.public_state,
        replay_count=again.record.replay_count,
    )
    if command.from_step:
        found = keep_before(loaded, command.from_step)
        if isinstance(found, InvalidInput):
            return fencing.refuse(found)
        drop, put = found
        events = tuple(replace(event, reason=_reason_of(command)) for event in again.events)
        again = replace(again, drop=drop, put=put, events=events)
    return replace(again, reply=reply)


def is_repeated_replay(record: ExecutionRecord, command: ExecutionReplay) -> bool:
    """Say whether the count shows the one rerun that a command asks for. `check_same_replay` says if it is that."""
    return record.replay_count - 1 == command.expected_replay_count


def check_same_replay(history: Sequence[LeaseEvent], command: ExecutionReplay, replay_count: int) -> None:
    """Refuse a repetition if the latest rerun began at another step: it was another caller's."""
    latest = next((each for each in reversed(history) if each.name is LeaseEventName.REPLAY_INITIATED), None)
    if latest is not None and latest.reason != _reason_of(command):
        how = latest.reason or "without a step to begin at"
        raise ExecutionNotEligible(f"it was rerun meanwhile, {how}", replay_count=replay_count)


def _reason_of(command: ExecutionReplay) -> str | None:
    return f"from step {command.from_step}" if command.from_step else None


def _was_never_released(loaded: Loaded) -> bool:
    """Say whether a run has ended while it was held for its parent. Alone it would do work that nothing waits for."""
    record = loaded.record
    return is_unreleased(loaded) and record.flow_id is None and record.started_at_ms is None


@decides("execution.expire")
def expire(loaded: Loaded, command: ExecutionExpire, now_ms: int) -> Decision[ExecutionExpireDone]:
    """Apply an attempt timeout (a failure under the retry policy) or the deadline (the end), if it is due."""
    record = loaded.record
    execution_id = loaded.definition.execution_id
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        return Decision(reply=ExecutionExpireDone(execution_id=execution_id, status="already_terminal"))
    not_due = Decision(reply=ExecutionExpireDone(execution_id=execution_id, status="not_due"))
    leased = record.state.ownership_state is OwnershipState.LEASED
    if command.reason is ExpireReason.ATTEMPT_TIMEOUT:
        attempt = record.attempt
        if not leased or attempt is None or attempt.timeout_at_ms is None or attempt.timeout_at_ms > now_ms:
            return not_due
        failure = Failure(
            failure_class=FailureClass.TIMEOUT,
            category=ExpireReason.ATTEMPT_TIMEOUT.value,
            message="the attempt ran longer than its policy allows",
        )
        done: Decision[Any] = fail_with(
            loaded, failure, now_ms, fence=None, content="", actor="system_timeout"
        )
        status = "retry_scheduled" if isinstance(done.reply, RetryScheduled) else "failed"
        return replace(done, reply=ExecutionExpireDone(execution_id=execution_id, status=status))
    if record.deadline_at_ms is None or record.deadline_at_ms > now_ms:
        return not_due
    return accept(
        loaded,
        *expire_at_deadline(loaded, now_ms, ExecutionExpireDone(execution_id=execution_id, status="expired")),
    )


def expire_at_deadline(loaded: Loaded, now_ms: int, reply: Any) -> tuple[ExecutionRecord, Any, LeaseEvent]:
    """End the execution as expired; return its record, the reply and the event."""
    record = loaded.record
    failure = Failure(
        failure_class=FailureClass.TIMEOUT,
        category=ExpireReason.EXECUTION_DEADLINE.value,
        message="the run's deadline passed",
    )
    ended = transitions.end(loaded, TerminalOutcome.EXPIRED, now_ms, failure=failure)
    leased = record.state.ownership_state is OwnershipState.LEASED
    event = transitions.event(
        record,
        LeaseEventName.RELEASED if leased else LeaseEventName.ENDED,
        now_ms,
        reason="expired:execution_deadline",
        outcome=TerminalOutcome.EXPIRED,
        actor="system_timeout",
    )
    return ended, reply, event


@decides("execution.promote")
def promote(loaded: Loaded, command: ExecutionPromote, now_ms: int) -> Decision[ExecutionPromoted]:
    """Make a delayed execution eligible, if it is due."""
    record = loaded.record
    execution_id = command.execution_id
    if record.state.eligibility_state is not EligibilityState.NOT_ELIGIBLE_UNTIL_TIME:
        return Decision(reply=ExecutionPromoted(execution_id=execution_id, status="not_delayed"))
    if record.not_before_ms is not None and record.not_before_ms > now_ms:
        return Decision(reply=ExecutionPromoted(execution_id=execution_id, status="not_due"))
    return hurry(loaded, now_ms)


def hurry(loaded: Loaded, now_ms: int) -> Decision[ExecutionPromoted]:
    """Make a delayed execution eligible, whether it is due or not."""
    record = loaded.record
    execution_id = loaded.definition.execution_id
    if record.state.eligibility_state is not EligibilityState.NOT_ELIGIBLE_UNTIL_TIME:
        return Decision(reply=ExecutionPromoted(execution_id=execution_id, status="not_delayed"))
    promoted = replace(
        record,
        state=ELIGIBLE[record.state.attempt_state],
        not_before_ms=None,
        last_mutation_at_ms=now_ms,
    )
    return Decision(reply=ExecutionPromoted(execution_id=execution_id, status="promoted"), record=promoted)


def settle(loaded: Loaded, command: ExecutionSettle, now_ms: int) -> Decision[ExecutionSettled]:
    """Do what is due beside the execution's own run, which may concern others."""
    del command
    return together(settle_first, wakes_at)(loaded, now_ms)


def settle_first(view: View) -> ExecutionSettled:
    """Do what is due about the first of some executions, and say what became of it."""
    subject = view.the(view.first)
    due_ms = subject.record.settle_at_ms
    if due_ms is None or due_ms > view.now_ms:
        return ExecutionSettled(execution_id=subject.id, status="not_due")
    gives_up = subject.record.is_last_lease and not subject.is_ended and not subject.is_leased
    settle_together(view, [subject.id])
    return ExecutionSettled(execution_id=subject.id, status="cancelled" if gives_up else "settled")


def _change_reply(loaded: Loaded, record: ExecutionRecord) -> ExecutionChanged:
    return ExecutionChanged(
        execution_id=loaded.definition.execution_id,
        public_state=record.state.public_state,
        blocking_reason=record.state.blocking_reason,
    )


@decides("execution.block")
def block(loaded: Loaded, command: ExecutionBlock, now_ms: int) -> Decision[ExecutionChanged]:
    """Hold an eligible execution back; blocking it again for the same reason changes nothing."""
    record = loaded.record
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        return fencing.refuse(fencing.not_active(loaded))
    eligibility = BLOCKED_BY_REASON.get(command.reason)
    runnable = record.state.lifecycle_phase is LifecyclePhase.RUNNABLE
    if runnable and eligibility is not None and record.state.blocking_reason is command.reason:
        return Decision(reply=_change_reply(loaded, record))
    if not runnable or record.state.eligibility_state is not EligibilityState.ELIGIBLE_NOW:
        return fencing.refuse(_not_eligible(loaded, "only an eligible run can be blocked"))
    if eligibility is None:
        return fencing.refuse(InvalidBlockingReason(reason=command.reason.value))
    blocked = replace(
        record,
        state=BLOCKED[command.reason, record.state.attempt_state],
        blocking_detail=command.detail,
        grant=None,
        last_mutation_at_ms=now_ms,
    )
    return Decision(reply=_change_reply(loaded, blocked), record=blocked)


def _not_eligible(loaded: Loaded, message: str) -> Refused:
    state = loaded.record.state
    return ExecutionNotEligible(
        message, public_state=state.public_state.value, blocking=state.blocking_reason.value
    )


@decides("execution.unblock")
def unblock(loaded: Loaded, command: ExecutionUnblock, now_ms: int) -> Decision[ExecutionChanged]:
    """Let a blocked execution run; it keeps its place in the order."""
    record = loaded.record
    if record.state.eligibility_state not in UNBLOCKABLE:
        return fencing.refuse(_not_eligible(loaded, "the run is not blocked"))
    if command.expected_reason is not None and record.state.blocking_reason is not command.expected_reason:
        return fencing.refuse(_not_eligible(loaded, "the run is blocked for another reason"))
    free = replace(
        record,
        state=ELIGIBLE[record.state.attempt_state],
        blocking_detail="",
        last_mutation_at_ms=now_ms,
    )
    return Decision(reply=_change_reply(loaded, free), record=free)


@decides("execution.set_tags")
def set_tags(loaded: Loaded, command: ExecutionSetTags, now_ms: int) -> Decision[ExecutionTagsSet]:
    """Add or overwrite tags, in any state."""
    tags = {**loaded.record.tags, **command.tags}
    if len(tags) > limits.TAGS_MAX:
        return fencing.refuse(InvalidInput(f"a run has at most {limits.TAGS_MAX} tags", field="tags"))
    record = replace(loaded.record, tags=tags, last_mutation_at_ms=now_ms)
    reply = ExecutionTagsSet(execution_id=loaded.definition.execution_id, tags=tags)
    return Decision(reply=reply, record=record)


@decides("execution.change_priority")
def change_priority(
    loaded: Loaded, command: ExecutionChangePriority, now_ms: int
) -> Decision[ExecutionPriorityChanged]:
    """Change the priority of an execution that has not ended; its index entry moves with it."""
    record = loaded.record
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        return fencing.refuse(_not_eligible(loaded, "the run has ended"))
    priority = clamp_priority(command.priority)
    reply = ExecutionPriorityChanged(
        execution_id=loaded.definition.execution_id, priority=priority, previous=record.priority
    )
    return Decision(reply=reply, record=replace(record, priority=priority, last_mutation_at_ms=now_ms))


@decides("execution.set_deadline")
def set_deadline(
    loaded: Loaded, command: ExecutionSetDeadline, now_ms: int
) -> Decision[ExecutionDeadlineSet]:
    """Set or remove the deadline; the timers act on it, also when it has passed already."""
    record = loaded.record
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        return fencing.refuse(_not_eligible(loaded, "the run has ended"))
    reply = ExecutionDeadlineSet(
        execution_id=loaded.definition.execution_id,
        deadline_at_ms=command.deadline_at_ms,
        previous_at_ms=record.deadline_at_ms,
    )
    changed = replace(record, deadline_at_ms=command.deadline_at_ms, last_mutation_at_ms=now_ms)
    return Decision(reply=reply, record=changed)


def _is_due_to_go(record: ExecutionRecord, now_ms: int) -> bool:
    return record.retention_due_at_ms is not None and record.retention_due_at_ms <= now_ms


def trim(
    loaded: Loaded, command: ExecutionTrim, now_ms: int, stream_expiries: Sequence[int] = ()
) -> Decision[ExecutionTrimmed]:
    """Delete what retention says: the finished execution, its frames, or the frames of lossy streams that expired.

    A run stays while its end has to be settled: its parent, its members or its undoing would wait for ever.
    `stream_expiries` holds `expires_at_ms` of each of its streams that has one.
    """
    record = loaded.record
    execution_id = command.execution_id
    terminal = record.state.lifecycle_phase is LifecyclePhase.TERMINAL
    is_settled = record.settle_at_ms is None or record.settle_at_ms > now_ms
    if terminal and is_settled and _is_due_to_go(record, now_ms):
        return Decision(
            reply=ExecutionTrimmed(execution_id=execution_id, status="deleted"), delete="execution"
        )
    frames = ExecutionTrimmed(execution_id=execution_id, status="frames_deleted")
    if terminal and record.frames_trim_at_ms is not None and record.frames_trim_at_ms <= now_ms:
        return Decision(
            reply=frames,
            record=replace(record, frames_trim_at_ms=None, stream_due_at_ms=None),
            delete="frames",
        )
    not_due = ExecutionTrimmed(execution_id=execution_id, status="not_due")
    if record.stream_due_at_ms is None or record.stream_due_at_ms > now_ms:
        return Decision(reply=not_due)
    later = [at_ms for at_ms in stream_expiries if at_ms > now_ms]
    following = replace(record, stream_due_at_ms=min(later) if later else None)
    if len(later) == len(stream_expiries):
        return Decision(reply=not_due, record=following)
    return Decision(reply=frames, record=following, delete="expired_frames")
