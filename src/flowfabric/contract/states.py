"""States of runs, attempts and queues.

`PUBLIC_STATE_*` say how the one word that users see follows from a run's state vector. Rules take their target vectors
from the tables below, so no other vector can be stored. Nothing here knows about leases, time or storage.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec


class LifecyclePhase(StrEnum):
    """Where a run is in its life."""

    SUBMITTED = "submitted"
    RUNNABLE = "runnable"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    TERMINAL = "terminal"


class OwnershipState(StrEnum):
    """The state of its lease."""

    UNOWNED = "unowned"
    LEASED = "leased"
    LEASE_EXPIRED_RECLAIMABLE = "lease_expired_reclaimable"
    LEASE_REVOKED = "lease_revoked"


class EligibilityState(StrEnum):
    """Whether it could be claimed, and if not, why."""

    ELIGIBLE_NOW = "eligible_now"
    NOT_ELIGIBLE_UNTIL_TIME = "not_eligible_until_time"
    BLOCKED_BY_DEPENDENCIES = "blocked_by_dependencies"
    BLOCKED_BY_BUDGET = "blocked_by_budget"
    BLOCKED_BY_QUOTA = "blocked_by_quota"
    BLOCKED_BY_ROUTE = "blocked_by_route"
    BLOCKED_BY_LANE_STATE = "blocked_by_lane_state"
    BLOCKED_BY_OPERATOR = "blocked_by_operator"
    NOT_APPLICABLE = "not_applicable"


class BlockingReason(StrEnum):
    """The reason why it waits."""

    NONE = "none"
    WAITING_FOR_WORKER = "waiting_for_worker"
    WAITING_FOR_RETRY_BACKOFF = "waiting_for_retry_backoff"
    WAITING_FOR_RESUME_DELAY = "waiting_for_resume_delay"
    WAITING_FOR_DELAY = "waiting_for_delay"
    WAITING_FOR_SIGNAL = "waiting_for_signal"
    WAITING_FOR_APPROVAL = "waiting_for_approval"
    WAITING_FOR_CALLBACK = "waiting_for_callback"
    WAITING_FOR_TOOL_RESULT = "waiting_for_tool_result"
    WAITING_FOR_CHILDREN = "waiting_for_children"
    WAITING_FOR_BUDGET = "waiting_for_budget"
    WAITING_FOR_QUOTA = "waiting_for_quota"
    WAITING_FOR_CAPABLE_WORKER = "waiting_for_capable_worker"
    WAITING_FOR_LOCALITY_MATCH = "waiting_for_locality_match"
    PAUSED_BY_OPERATOR = "paused_by_operator"
    PAUSED_BY_POLICY = "paused_by_policy"
    PAUSED_BY_FLOW_CANCEL = "paused_by_flow_cancel"


class TerminalOutcome(StrEnum):
    """How it ended."""

    NONE = "none"
    SUCCESS = "success"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    SKIPPED = "skipped"


class AttemptState(StrEnum):
    """State of the run's present attempt (not the attempt record's own state)."""

    NONE = "none"
    PENDING_FIRST_ATTEMPT = "pending_first_attempt"
    RUNNING_ATTEMPT = "running_attempt"
    ATTEMPT_INTERRUPTED = "attempt_interrupted"
    PENDING_RETRY_ATTEMPT = "pending_retry_attempt"
    PENDING_REPLAY_ATTEMPT = "pending_replay_attempt"
    ATTEMPT_TERMINAL = "attempt_terminal"


class PublicState(StrEnum):
    """The one word that users see; always derived."""

    WAITING = "waiting"
    DELAYED = "delayed"
    RATE_LIMITED = "rate_limited"
    WAITING_CHILDREN = "waiting_children"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    RESUMABLE = "resumable"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    SKIPPED = "skipped"


P, W, E, B, T, A = (
    LifecyclePhase,
    OwnershipState,
    EligibilityState,
    BlockingReason,
    TerminalOutcome,
    AttemptState,
)

PUBLIC_STATE_OF_OUTCOME: Final = {
    T.SUCCESS: PublicState.COMPLETED,
    T.FAILED: PublicState.FAILED,
    T.CANCELLED: PublicState.CANCELLED,
    T.EXPIRED: PublicState.EXPIRED,
    T.SKIPPED: PublicState.SKIPPED,
    T.NONE: PublicState.FAILED,
}

PUBLIC_STATE_OF_PHASE: Final = {
    P.SUBMITTED: PublicState.WAITING,
    P.ACTIVE: PublicState.ACTIVE,
    P.SUSPENDED: PublicState.SUSPENDED,
}

PUBLIC_STATE_OF_ELIGIBILITY: Final = {
    E.ELIGIBLE_NOW: PublicState.WAITING,
    E.NOT_ELIGIBLE_UNTIL_TIME: PublicState.DELAYED,
    E.BLOCKED_BY_DEPENDENCIES: PublicState.WAITING_CHILDREN,
    E.BLOCKED_BY_BUDGET: PublicState.RATE_LIMITED,
    E.BLOCKED_BY_QUOTA: PublicState.RATE_LIMITED,
    E.BLOCKED_BY_ROUTE: PublicState.WAITING,
    E.BLOCKED_BY_LANE_STATE: PublicState.WAITING,
    E.BLOCKED_BY_OPERATOR: PublicState.WAITING,
    E.NOT_APPLICABLE: PublicState.WAITING,
}

BLOCKED_BY_REASON: Final = {
    B.WAITING_FOR_BUDGET: E.BLOCKED_BY_BUDGET,
    B.WAITING_FOR_QUOTA: E.BLOCKED_BY_QUOTA,
    B.WAITING_FOR_CAPABLE_WORKER: E.BLOCKED_BY_ROUTE,
    B.PAUSED_BY_OPERATOR: E.BLOCKED_BY_OPERATOR,
    B.PAUSED_BY_POLICY: E.BLOCKED_BY_LANE_STATE,
}
"""The blocking reasons that `execution.block` takes, and the eligibility each one gives."""

UNBLOCKABLE: Final = frozenset(BLOCKED_BY_REASON.values())
TERMINAL_STATES: Final = frozenset(PUBLIC_STATE_OF_OUTCOME.values())


class StateVector(msgspec.Struct, frozen=True, kw_only=True):
    """The seven dimensions of a run's state; `public_state` is derived from the other six."""

    lifecycle_phase: LifecyclePhase
    ownership_state: OwnershipState
    eligibility_state: EligibilityState
    blocking_reason: BlockingReason
    terminal_outcome: TerminalOutcome
    attempt_state: AttemptState
    public_state: PublicState


def derive_public_state(
    phase: LifecyclePhase,
    eligibility: EligibilityState,
    outcome: TerminalOutcome,
    attempt: AttemptState,
) -> PublicState:
    """Derive the public state from the vector's other dimensions."""
    if phase is P.TERMINAL:
        return PUBLIC_STATE_OF_OUTCOME[outcome]
    if phase is P.RUNNABLE:
        if eligibility is E.ELIGIBLE_NOW and attempt is A.ATTEMPT_INTERRUPTED:
            return PublicState.RESUMABLE
        return PUBLIC_STATE_OF_ELIGIBILITY[eligibility]
    return PUBLIC_STATE_OF_PHASE[phase]


def _vector(
    phase: LifecyclePhase,
    ownership: OwnershipState,
    eligibility: EligibilityState,
    blocking: BlockingReason,
    outcome: TerminalOutcome,
    attempt: AttemptState,
) -> StateVector:
    return StateVector(
        lifecycle_phase=phase,
        ownership_state=ownership,
        eligibility_state=eligibility,
        blocking_reason=blocking,
        terminal_outcome=outcome,
        attempt_state=attempt,
        public_state=derive_public_state(phase, eligibility, outcome, attempt),
    )


_PENDING: Final = (
    A.PENDING_FIRST_ATTEMPT,
    A.PENDING_RETRY_ATTEMPT,
    A.PENDING_REPLAY_ATTEMPT,
    A.ATTEMPT_INTERRUPTED,
)

FRESH: Final = frozenset({A.PENDING_FIRST_ATTEMPT, A.PENDING_REPLAY_ATTEMPT})
"""The attempt states from which a claim begins a run anew."""

ELIGIBLE: Final = {
    a: _vector(P.RUNNABLE, W.UNOWNED, E.ELIGIBLE_NOW, B.WAITING_FOR_WORKER, T.NONE, a) for a in _PENDING
}
"""Runnable and claimable, by what the next claim starts or continues."""

DELAYED: Final = {
    (b, a): _vector(P.RUNNABLE, W.UNOWNED, E.NOT_ELIGIBLE_UNTIL_TIME, b, T.NONE, a)
    for b in (B.WAITING_FOR_DELAY, B.WAITING_FOR_RETRY_BACKOFF, B.WAITING_FOR_RESUME_DELAY)
    for a in _PENDING
}
"""Runnable later, by (reason, what the next claim starts or continues)."""

WAITING_CHILDREN: Final = {
    a: _vector(P.RUNNABLE, W.UNOWNED, E.BLOCKED_BY_DEPENDENCIES, B.WAITING_FOR_CHILDREN, T.NONE, a)
    for a in _PENDING
}

BLOCKED: Final = {
    (b, a): _vector(P.RUNNABLE, W.UNOWNED, e, b, T.NONE, a)
    for b, e in BLOCKED_BY_REASON.items()
    for a in _PENDING
}

LEASED: Final = _vector(P.ACTIVE, W.LEASED, E.NOT_APPLICABLE, B.NONE, T.NONE, A.RUNNING_ATTEMPT)
LEASE_EXPIRED: Final = _vector(
    P.ACTIVE,
    W.LEASE_EXPIRED_RECLAIMABLE,
    E.NOT_APPLICABLE,
    B.WAITING_FOR_WORKER,
    T.NONE,
    A.ATTEMPT_INTERRUPTED,
)
LEASE_REVOKED: Final = _vector(
    P.ACTIVE, W.LEASE_REVOKED, E.NOT_APPLICABLE, B.WAITING_FOR_WORKER, T.NONE, A.ATTEMPT_INTERRUPTED
)

SUSPENDED: Final = {
    b: _vector(P.SUSPENDED, W.UNOWNED, E.NOT_APPLICABLE, b, T.NONE, A.ATTEMPT_INTERRUPTED)
    for b in (
        B.WAITING_FOR_SIGNAL,
        B.WAITING_FOR_APPROVAL,
        B.WAITING_FOR_CALLBACK,
        B.WAITING_FOR_TOOL_RESULT,
        B.PAUSED_BY_OPERATOR,
        B.PAUSED_BY_POLICY,
    )
}
"""Waiting for a signal or an operator, by the reason."""

ENDED: Final = {
    (t, a): _vector(P.TERMINAL, W.UNOWNED, E.NOT_APPLICABLE, B.NONE, t, a)
    for t in (T.SUCCESS, T.FAILED, T.CANCELLED, T.EXPIRED, T.SKIPPED)
    for a in (A.ATTEMPT_TERMINAL, A.PENDING_FIRST_ATTEMPT, A.NONE)
}
"""Terminal, by (outcome, what the attempt was); an execution that never ran keeps its attempt state."""

LEGAL_VECTORS: Final = frozenset(
    [
        *ELIGIBLE.values(),
        *DELAYED.values(),
        *WAITING_CHILDREN.values(),
        *BLOCKED.values(),
        LEASED,
        LEASE_EXPIRED,
        LEASE_REVOKED,
        *ENDED.values(),
        *SUSPENDED.values(),
    ]
)
"""Every vector that may be stored."""


class AttemptRecordState(StrEnum):
    """An attempt's own state."""

    CREATED = "created"
    STARTED = "started"
    SUSPENDED = "suspended"
    ENDED_SUCCESS = "ended_success"
    ENDED_FAILURE = "ended_failure"
    ENDED_CANCELLED = "ended_cancelled"
    INTERRUPTED_RECLAIMED = "interrupted_reclaimed"


ATTEMPT_ENDED: Final = frozenset(
    {
        AttemptRecordState.ENDED_SUCCESS,
        AttemptRecordState.ENDED_FAILURE,
        AttemptRecordState.ENDED_CANCELLED,
        AttemptRecordState.INTERRUPTED_RECLAIMED,
    }
)


class AttemptType(StrEnum):
    """Why an attempt was started."""

    INITIAL = "initial"
    RETRY = "retry"
    RECLAIM = "reclaim"
    REPLAY = "replay"


class FailureClass(StrEnum):
    """Classes of failures; these, and listed categories, decide about a retry."""

    TRANSIENT = "transient"
    PERMANENT = "permanent"
    INFRA_CRASH = "infra_crash"
    TIMEOUT = "timeout"
    CANCELLED = "cancelled"


RETRYABLE_CLASSES: Final = frozenset({FailureClass.TRANSIENT, FailureClass.INFRA_CRASH, FailureClass.TIMEOUT})


class LaneState(StrEnum):
    """States of a queue. It lets through: active all, paused creates only, draining claims only, disabled nothing."""

    ACTIVE = "active"
    PAUSED = "paused"
    DRAINING = "draining"
    DISABLED = "disabled"


LANE_ACCEPTS_CREATES: Final = frozenset({LaneState.ACTIVE, LaneState.PAUSED})
LANE_ACCEPTS_CLAIMS: Final = frozenset({LaneState.ACTIVE, LaneState.DRAINING})


class StreamClosedReason(StrEnum):
    """Why an attempt's stream was closed."""

    ATTEMPT_SUCCESS = "attempt_success"
    ATTEMPT_FAILURE = "attempt_failure"
    ATTEMPT_CANCELLED = "attempt_cancelled"
    LEASE_EXPIRED = "lease_expired"
    RECLAIMED = "reclaimed"
    EXPIRED = "expired"


ATTEMPT_ENDING: Final = {
    TerminalOutcome.SUCCESS: (AttemptRecordState.ENDED_SUCCESS, StreamClosedReason.ATTEMPT_SUCCESS),
    TerminalOutcome.FAILED: (AttemptRecordState.ENDED_FAILURE, StreamClosedReason.ATTEMPT_FAILURE),
    TerminalOutcome.CANCELLED: (AttemptRecordState.ENDED_CANCELLED, StreamClosedReason.ATTEMPT_CANCELLED),
    TerminalOutcome.EXPIRED: (AttemptRecordState.ENDED_FAILURE, StreamClosedReason.EXPIRED),
    TerminalOutcome.SKIPPED: (AttemptRecordState.ENDED_CANCELLED, StreamClosedReason.ATTEMPT_CANCELLED),
}
"""How an attempt and its stream end when the execution ends, by the execution's outcome."""


class FrameMode(StrEnum):
    """How a frame is kept: durable, as a patch to the summary document, or lossily for live viewers."""

    DURABLE = "durable"
    SUMMARY = "summary"
    BEST_EFFORT = "best_effort"


class LeaseEventName(StrEnum):
    """Events of a lease, or of a run without one."""

    ACQUIRED = "acquired"
    RENEWED = "renewed"
    RELEASED = "released"
    EXPIRED = "expired"
    REVOKED = "revoked"
    RECLAIMED = "reclaimed"
    REPLAY_INITIATED = "replay_initiated"
    SIGNALLED = "signalled"
    """A signal was accepted; `reason` says what it did."""
    RESUMED = "resumed"
    """Its condition is met, or an operator let it go on."""
    SOFT_LIMIT = "soft_limit"
    """Its usage passed soft limits of budgets, which `reason` names."""
    ENDED = "ended"
    """The run ended without a lease: a completion event, not part of the lease history."""


class GrantPurpose(StrEnum):
    """The purpose of a grant."""

    CLAIM = "claim"
    RESUME = "resume"
    RECLAIM = "reclaim"


class CancelSource(StrEnum):
    """The origin of an action: the holder of the lease (fenced), an operator, a workflow or the system."""

    LEASE_HOLDER = "lease_holder"
    OPERATOR_OVERRIDE = "operator_override"
    FLOW_CASCADE = "flow_cascade"
    SYSTEM_TIMEOUT = "system_timeout"


class ExpireReason(StrEnum):
    """Which timer ran out."""

    ATTEMPT_TIMEOUT = "attempt_timeout"
    EXECUTION_DEADLINE = "execution_deadline"


class Durability(StrEnum):
    """Where an acknowledged write is: in memory, on disk, or on a replica too."""

    MEMORY = "memory"
    FSYNC = "fsync"
    REPLICATED = "replicated"
