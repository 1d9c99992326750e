"""A run as readers see it: projections of the loaded records, and why it is not running."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptInfo, AttemptRecord, Failure
from flowfabric.contract.documents import DocumentKey, DocumentKind
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.execution import (
    AttemptSummary,
    CountedExecutions,
    ExecutionContext,
    ExecutionCounts,
    ExecutionDefinition,
    ExecutionInfo,
    ExecutionRecord,
    ExecutionSnapshot,
    LeaseSummary,
    Loaded,
    ResultCancelled,
    ResultCompleted,
    ResultExpired,
    ResultFailed,
    ResultSkipped,
    ResultUnion,
    Waiting,
)
from flowfabric.contract.gates import plain
from flowfabric.contract.ids import ExecutionId, Kind, Lane
from flowfabric.contract.indexing import is_ready
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import (
    LANE_ACCEPTS_CLAIMS,
    AttemptState,
    BlockingReason,
    EligibilityState,
    FailureClass,
    LaneState,
    LifecyclePhase,
    OwnershipState,
    PublicState,
    TerminalOutcome,
)
from flowfabric.contract.versions import version_of
from flowfabric.contract.worker import DRAINING, STUCK, WorkerRecord, is_blocked, number_of


def info(loaded: Loaded) -> ExecutionInfo:
    """Project the short record."""
    definition, record = loaded.definition, loaded.record
    return ExecutionInfo(
        execution_id=definition.execution_id,
        namespace=definition.namespace,
        lane=definition.lane,
        kind=definition.kind,
        priority=record.priority,
        state_vector=record.state,
        public_state=record.state.public_state,
        created_at_ms=definition.created_at_ms,
        started_at_ms=record.started_at_ms,
        completed_at_ms=record.completed_at_ms,
        current_attempt_index=record.attempt.attempt_index if record.attempt is not None else None,
        flow_id=record.flow_id,
        blocking_detail=record.blocking_detail,
        tags=record.tags,
        creator=definition.creator,
        attempt_count=record.total_attempt_count,
        replay_count=record.replay_count,
        not_before_ms=record.not_before_ms,
        progress=record.progress,
        failure=record.failure,
        version=_version(record),
    )


def _version(record: ExecutionRecord) -> str | None:
    if record.attempt is None or record.state.attempt_state is AttemptState.PENDING_REPLAY_ATTEMPT:
        return None
    return version_of(record.attempt.worker_instance)


def context(loaded: Loaded, payload: Payload) -> ExecutionContext:
    """Project what a handler needs."""
    definition = loaded.definition
    return ExecutionContext(
        execution_id=definition.execution_id, kind=definition.kind, input=payload, tags=loaded.record.tags
    )


def failed_attempt(record: ExecutionRecord) -> DocumentKey | None:
    """Name the traceback of what an execution's record gives as its failure, if an attempt's failure is that."""
    attempt = record.attempt
    if record.failure is None or attempt is None:
        return None
    if attempt.failure is not None:
        return traceback_of(attempt.attempt_index)
    if record.state.lifecycle_phase is LifecyclePhase.TERMINAL or attempt.previous_attempt_index is None:
        return None
    return traceback_of(attempt.previous_attempt_index)


def traceback_of(attempt_index: int) -> DocumentKey:
    """Name the document that holds an attempt's traceback."""
    return DocumentKind.TRACEBACK, str(attempt_index)


def with_traceback(failure: Failure | None, traceback: bytes | None) -> Failure | None:
    """Return a failure with the traceback that is stored beside it."""
    if failure is None or not traceback:
        return failure
    return replace(failure, traceback=traceback.decode("utf-8", "replace"))


def attempt_info(
    execution_id: ExecutionId, attempt: AttemptRecord, traceback: bytes | None = None
) -> AttemptInfo:
    """Project one attempt."""
    return AttemptInfo(
        execution_id=execution_id,
        attempt_id=attempt.attempt_id,
        attempt_index=attempt.attempt_index,
        attempt_type=attempt.attempt_type,
        state=attempt.state,
        started_at_ms=attempt.started_at_ms,
        ended_at_ms=attempt.ended_at_ms,
        worker_id=attempt.worker_id,
        worker_instance=attempt.worker_instance,
        lease_epoch=attempt.lease_epoch,
        timeout_at_ms=attempt.timeout_at_ms,
        previous_attempt_index=attempt.previous_attempt_index,
        failure=with_traceback(attempt.failure, traceback),
        stream_closed_at_ms=attempt.stream_closed_at_ms,
        stream_closed_reason=attempt.stream_closed_reason,
    )


def takes_turns(loaded: Loaded) -> bool:
    """Say whether the execution waits for its turn among those of other fairness keys."""
    return loaded.definition.fairness_key is not None and is_ready(loaded.record)


WORKERS_ASKED: Final = 50
"""Workers that are looked at first to say why something waits: one of them can nearly always run it."""


def asks_all(loaded: Loaded, workers: Iterable[WorkerRecord]) -> bool:
    """Say whether more than these workers have to be looked at to know why an execution waits."""
    definition = loaded.definition
    required = set(plain(definition.required_capabilities))
    state = loaded.record.state
    is_over = (
        state.lifecycle_phase is LifecyclePhase.TERMINAL or state.ownership_state is OwnershipState.LEASED
    )
    return not is_over and not any(
        _serves(worker, definition)
        and required <= set(worker.capabilities)
        and not is_blocked(worker, definition.kind)
        for worker in workers
    )


def _serves(worker: WorkerRecord, definition: ExecutionDefinition) -> bool:
    return (
        definition.lane in worker.lanes
        and (not worker.kinds or definition.kind in worker.kinds)
        and DRAINING not in worker.capabilities
    )


def is_unreleased(loaded: Loaded) -> bool:
    """Say whether a run was created to wait until its workflow, call or schedule lets it begin, and that has not."""
    has_deadline = loaded.definition.deadline_at_ms is not None
    return has_deadline and loaded.record.eligible_since_ms >= limits.LET_IN_UNTIL_MS


def waiting(
    loaded: Loaded,
    *,
    lane_state: LaneState,
    workers: Sequence[WorkerRecord],
    are_all: bool = True,
    now_ms: int,
    head_ms: int | None = None,
) -> Waiting | None:
    """Say why the execution is not running and what would let it, or None when it runs or has ended.

    `workers` are the live ones of its namespace, or unless `are_all` enough of them; `head_ms` is the best place where
    it takes turns.
    """
    record = loaded.record
    state = record.state
    if state.lifecycle_phase is LifecyclePhase.TERMINAL or state.ownership_state is OwnershipState.LEASED:
        return None
    if record.reclaim_at_ms is not None:
        return Waiting(
            reason="reclaim_grace",
            message="its worker lost the lease; it can be claimed again when the grace is over",
            until_ms=record.reclaim_at_ms,
        )
    if state.lifecycle_phase is LifecyclePhase.SUSPENDED:
        what = state.blocking_reason.value.replace("_", " ")
        return Waiting(
            reason="blocked", message=f"it is suspended ({what}); a signal or an operator lets it go on"
        )
    match state.eligibility_state:
        case EligibilityState.NOT_ELIGIBLE_UNTIL_TIME if is_unreleased(loaded):
            return Waiting(
                reason="delayed",
                message="its workflow, call or schedule has yet to let it begin, or it expires within an hour",
            )
        case EligibilityState.NOT_ELIGIBLE_UNTIL_TIME:
            retry = state.blocking_reason is BlockingReason.WAITING_FOR_RETRY_BACKOFF
            return Waiting(
                reason="retry_backoff" if retry else "delayed",
                message="the last attempt failed; the next one follows after the backoff"
                if retry
                else "it is not to run before its time",
                until_ms=record.not_before_ms,
            )
        case EligibilityState.BLOCKED_BY_DEPENDENCIES:
            return Waiting(reason="waiting_children", message="it waits for the runs it depends on")
        case EligibilityState.ELIGIBLE_NOW | EligibilityState.NOT_APPLICABLE:
            return _waiting_for_worker(loaded, lane_state, workers, are_all, now_ms, head_ms)
        case _:
            detail = f": {record.blocking_detail}" if record.blocking_detail else ""
            return Waiting(
                reason="blocked",
                message=f"it is held back ({state.blocking_reason.value}){detail}; "
                "`flowfabric admin execution unblock` lets it run",
            )


def _waiting_for_worker(
    loaded: Loaded,
    lane_state: LaneState,
    workers: Sequence[WorkerRecord],
    are_all: bool,
    now_ms: int,
    head_ms: int | None,
) -> Waiting:
    definition, record = loaded.definition, loaded.record
    if record.grant is not None and record.grant.expires_at_ms > now_ms:
        return Waiting(
            reason="granted",
            message=f"it is granted to worker {record.grant.worker_id}, which has not taken it yet",
            until_ms=record.grant.expires_at_ms,
        )
    if lane_state not in LANE_ACCEPTS_CLAIMS:
        return Waiting(
            reason="lane_paused" if lane_state is LaneState.PAUSED else "lane_disabled",
            message=f"queue {definition.lane} is {lane_state.value}: "
            f"`flowfabric queue resume {definition.lane}` lets it run",
        )
    serving = [worker for worker in workers if _serves(worker, definition)]
    if not serving:
        return Waiting(
            reason="no_capable_worker",
            message=f"no live worker runs task {definition.kind} in queue {definition.lane}: start one with "
            "`flowfabric worker`",
        )
    required = set(plain(definition.required_capabilities))
    missing = min(
        (required - set(worker.capabilities) for worker in serving),
        key=lambda lacking: (len(lacking), sorted(lacking)),
    )
    if missing:
        return Waiting(
            reason="no_capable_worker",
            message=f"no live worker has all required capabilities; the nearest lacks {', '.join(sorted(missing))}",
            missing_capabilities=tuple(sorted(missing)),
        )
    able = [worker for worker in serving if required <= set(worker.capabilities)]
    if all(is_blocked(worker, definition.kind) for worker in able):
        stuck = sum(number_of(STUCK, worker.capabilities) for worker in able)
        return Waiting(
            reason="workers_busy",
            message=f"{stuck} tasks that were told to stop, and run on, hold up all live workers that could "
            "run it: restart those; their logs name the tasks (handler_stuck)",
        )
    turns: int | None = None
    order = "higher priority goes first, then age"
    if head_ms is not None:
        turns = max(0, record.eligible_since_ms - head_ms) // limits.FAIRNESS_STEP_MS
        before = f"about {turns} of each other key" if turns else "no more than one of each other key"
        order = f"runs of different fairness keys take turns, so that {before} will go first"
    count = f"{len(able)} live worker{'s' if len(able) != 1 else ''}" + ("" if are_all else " or more")
    return Waiting(
        reason="workers_busy",
        message=f"{count} could run it and will when free; {order}",
        turns_ahead=turns,
    )


def snapshot(loaded: Loaded, *, waiting: Waiting | None, traceback: bytes | None = None) -> ExecutionSnapshot:
    """Project everything but the payloads; `traceback` is the document that `failed_attempt` names.

    Children are counted by who reads the documents beside it.
    """
    definition, record = loaded.definition, loaded.record
    attempt, lease = record.attempt, record.lease
    current_lease: LeaseSummary | None = None
    if lease is not None and attempt is not None and record.state.ownership_state is OwnershipState.LEASED:
        current_lease = LeaseSummary(
            lease_id=lease.lease_id,
            lease_epoch=lease.lease_epoch,
            worker_instance=lease.worker_instance,
            acquired_at_ms=lease.acquired_at_ms,
            expires_at_ms=lease.expires_at_ms,
            last_renewed_at_ms=lease.renewed_at_ms,
            attempt_index=attempt.attempt_index,
        )
    current_attempt: AttemptSummary | None = None
    if attempt is not None:
        current_attempt = AttemptSummary(
            attempt_id=attempt.attempt_id,
            attempt_index=attempt.attempt_index,
            state=attempt.state,
            started_at_ms=attempt.started_at_ms,
        )
    return ExecutionSnapshot(
        execution_id=definition.execution_id,
        namespace=definition.namespace,
        lane=definition.lane,
        kind=definition.kind,
        priority=record.priority,
        flow_id=record.flow_id,
        child_count=0 if record.is_related else None,
        state_vector=record.state,
        public_state=record.state.public_state,
        blocking_detail=record.blocking_detail,
        waiting=waiting,
        kind_known=definition.kind_known,
        creator=definition.creator,
        idempotency_key=definition.idempotency_key,
        traceparent=definition.traceparent,
        required_capabilities=plain(definition.required_capabilities),
        policy=definition.policy,
        fairness_key=definition.fairness_key,
        weight=definition.weight if definition.fairness_key is not None else None,
        tags=record.tags,
        current_attempt=current_attempt,
        current_lease=current_lease,
        progress=record.progress,
        failure=with_traceback(record.failure, traceback),
        cancel_reason=record.cancel_reason,
        cancelled_by=record.cancelled_by,
        created_at_ms=definition.created_at_ms,
        started_at_ms=record.started_at_ms,
        completed_at_ms=record.completed_at_ms,
        last_mutation_at_ms=record.last_mutation_at_ms,
        not_before_ms=record.not_before_ms,
        deadline_at_ms=record.deadline_at_ms,
        retention_due_at_ms=record.retention_due_at_ms,
        total_attempt_count=record.total_attempt_count,
        retry_count=record.retry_count,
        reclaim_count=record.reclaim_count,
        replay_count=record.replay_count,
        replays=record.replays,
    )


def result(loaded: Loaded, payload: Payload | None) -> ResultUnion | ExecutionNotTerminal:
    """Project how the execution ended; `payload` is the stored result, if any."""
    record = loaded.record
    execution_id = loaded.definition.execution_id
    completed_at_ms = record.completed_at_ms if record.completed_at_ms is not None else 0
    attempt_index = record.attempt.attempt_index if record.attempt is not None else None
    match record.state.terminal_outcome:
        case TerminalOutcome.NONE:
            return ExecutionNotTerminal(public_state=record.state.public_state.value)
        case TerminalOutcome.SUCCESS:
            return ResultCompleted(
                execution_id=execution_id,
                completed_at_ms=completed_at_ms,
                attempt_index=attempt_index,
                result=payload if record.has_result else None,
            )
        case TerminalOutcome.FAILED:
            failure = record.failure
            return ResultFailed(
                execution_id=execution_id,
                completed_at_ms=completed_at_ms,
                attempt_index=attempt_index,
                failure_class=failure.failure_class if failure is not None else FailureClass.PERMANENT,
                category=failure.category if failure is not None else "",
                message=failure.message if failure is not None else "",
            )
        case TerminalOutcome.CANCELLED:
            return ResultCancelled(
                execution_id=execution_id,
                completed_at_ms=completed_at_ms,
                reason=record.cancel_reason or "",
                cancelled_by=record.cancelled_by or "",
            )
        case TerminalOutcome.EXPIRED:
            reason = record.failure.category if record.failure is not None else "execution_deadline"
            return ResultExpired(execution_id=execution_id, completed_at_ms=completed_at_ms, reason=reason)
        case TerminalOutcome.SKIPPED:
            return ResultSkipped(execution_id=execution_id, completed_at_ms=completed_at_ms)


def counts(found: Iterable[tuple[str, str, str, int, int]]) -> ExecutionCounts:
    """Add up what a store found: state, lane, kind, how many, and since when the oldest could have run."""
    groups: dict[tuple[str, str, str], tuple[int, int]] = {}
    for state, lane, kind, count, oldest in found:
        before, since = groups.get((state, lane, kind), (0, oldest))
        groups[state, lane, kind] = before + count, min(since, oldest)
    return ExecutionCounts(
        counts=tuple(
            CountedExecutions(
                public_state=PublicState(state),
                lane=Lane(lane),
                kind=Kind(kind),
                count=count,
                oldest_at_ms=oldest,
            )
            for (state, lane, kind), (count, oldest) in sorted(groups.items())
        )
    )
