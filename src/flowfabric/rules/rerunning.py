"""Running a finished execution again: retries, takeovers and deadline start over, the result is cleared."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.creating import deadline_ms
from flowfabric.contract.documents import OF_A_RUN, Wanted
from flowfabric.contract.execution import ReplayRecord
from flowfabric.contract.repetition import actor_of
from flowfabric.contract.states import (
    ELIGIBLE,
    AttemptState,
    CancelSource,
    LeaseEventName,
    TerminalOutcome,
)
from flowfabric.rules import transitions
from flowfabric.rules.decision import Decision, Loaded
from flowfabric.rules.lease_holder import accept


def rerun(
    loaded: Loaded,
    now_ms: int,
    actor: str,
    *,
    is_counted: bool = True,
    most: int = limits.REPLAY_COUNT_DEFAULT,
) -> Decision[Any] | None:
    """Return what makes it eligible once more; None when its policy allows no further replay.

    What failed goes on with the steps that are finished; what succeeded is done again from the beginning. What was only
    skipped for another's sake has not run, and need not be counted. `most` holds where its policy sets no limit.
    """
    record, policy = loaded.record, loaded.definition.policy
    most = policy.max_replay_count if policy.max_replay_count is not None else most
    if is_counted and record.replay_count >= most:
        return None
    absolute = loaded.definition.deadline_at_ms
    if record.is_related or (absolute is not None and absolute <= now_ms):
        absolute = None
    lineage = ReplayRecord(
        replayed_at_ms=now_ms,
        outcome=record.state.terminal_outcome.value,
        completed_at_ms=record.completed_at_ms if record.completed_at_ms is not None else now_ms,
        last_attempt_index=record.attempt.attempt_index if record.attempt is not None else None,
        actor=actor,
    )
    again = replace(
        record,
        state=ELIGIBLE[AttemptState.PENDING_REPLAY_ATTEMPT],
        eligible_since_ms=now_ms,
        run_started_at_ms=max(now_ms, record.run_started_at_ms + 1),  # by which runs are told apart
        deadline_at_ms=deadline_ms(policy, absolute, now_ms),
        retry_count=0,
        reclaim_count=0,
        replay_count=record.replay_count + is_counted,
        completed_at_ms=None,
        retention_due_at_ms=None,
        frames_trim_at_ms=None,
        progress=None,
        failure=None,
        cancel_reason=None,
        cancelled_by=None,
        has_result=False,
        last_mutation_at_ms=now_ms,
        replays=(*record.replays, lineage)[-limits.REPLAY_COUNT_DEFAULT :] if is_counted else record.replays,
        is_last_lease=False,
        settle_at_ms=None,
    )
    event = transitions.event(
        record, LeaseEventName.REPLAY_INITIATED, now_ms, actor=actor_of(CancelSource.LEASE_HOLDER, actor)
    )
    afresh = record.state.terminal_outcome is TerminalOutcome.SUCCESS
    drop: tuple[Wanted, ...] = tuple((kind, None) for kind in OF_A_RUN) if afresh else ()
    return accept(loaded, again, None, event, clear_result=record.has_result, drop=drop)
