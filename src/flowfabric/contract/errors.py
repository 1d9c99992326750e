"""Every way an operation can say no, with its code, HTTP status and whether the same request may succeed later.

This module owns the codes: the same string appears in Lua, SQL, REST bodies, the CLI, logs and metrics. A class
docstring is the default message. `retryable` means that the unchanged request may succeed later. Nothing here
decides *when* a refusal applies: that is `flowfabric.rules`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, TypeVar

Raised = TypeVar("Raised", bound=Exception)
Detail = str | int | float | bool | None | list[str]


class FlowFabricError(Exception):
    """Something went wrong in FlowFabric."""

    code: ClassVar[str] = "internal"
    http_status: ClassVar[int] = 500
    retryable: ClassVar[bool] = False

    def __init_subclass__(cls, code: str = "", status: int = 0, retryable: bool = False, **more: Any) -> None:
        """Set the class's code, HTTP status and `retryable`; each is inherited unless it is named."""
        super().__init_subclass__(**more)
        cls.code, cls.http_status = code or cls.code, status or cls.http_status
        cls.retryable = retryable or cls.retryable

    def __init__(self, message: str | None = None, **details: Detail) -> None:
        self.message: str = message if message is not None else default_message(type(self))
        self.details: dict[str, Detail] = details
        super().__init__(self.message)

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"

    def __reduce__(self) -> tuple[object, ...]:
        return (_rebuild, (type(self), self.message, self.details))


def _rebuild(kind: type[FlowFabricError], message: str, details: dict[str, Detail]) -> FlowFabricError:
    return kind(message, **details)


def own_copy(error: Raised) -> Raised:
    """Copy an error for one of the callers of a shared call, so that each has its own traceback.

    Foreign errors, which may not know how to be copied, are shared.
    """
    if not isinstance(error, FlowFabricError):
        return error
    own = type(error)(error.message, **error.details)
    own.__cause__ = error.__cause__
    return own


def default_message(kind: type[FlowFabricError]) -> str:
    """Return the message a class carries when none is given: its docstring on one line."""
    return " ".join((kind.__doc__ or kind.__name__).split())


class Refused(FlowFabricError, code="refused", status=409):
    """The operation was refused and nothing was changed."""


class QuotaNotFound(Refused, code="quota_not_found", status=404):
    """There is no quota of this name: `flowfabric quota list` shows those there are."""


class BudgetNotFound(Refused, code="budget_not_found", status=404):
    """There is no budget of this name: `flowfabric budget list` shows those there are."""


class LimitsFull(Refused, code="limits_full"):
    """The namespace has as many quotas and budgets as it may (4,000)."""


class LimitReached(Refused, code="limit_reached", status=429, retryable=True):
    """A quota or budget has no room for this run now."""


class Unavailable(FlowFabricError, code="unavailable", status=503, retryable=True):
    """The store or server cannot serve this now and nothing was changed: try again."""


class OutcomeUnknown(Unavailable, code="outcome_unknown"):
    """The call was sent but not answered: it may or may not have happened. Repeating it is safe."""


class Misuse(FlowFabricError, code="misuse", status=500):
    """The library was called in a way that cannot work."""


class Corrupt(FlowFabricError, code="corrupt", status=500):
    """Stored data contradicts itself. This is a bug or damage on disk; run `flowfabric admin fsck`."""


# Requests that are malformed --------------------------------------------------------------------------------------


class InvalidJson(Refused, code="invalid_json", status=400):
    """The body is not well-formed JSON."""


class InvalidBody(Refused, code="invalid_body", status=422):
    """The body is JSON but not what this operation takes."""


class InvalidInput(Refused, code="invalid_input", status=400):
    """An argument is malformed or out of range."""


class InvalidToken(Refused, code="invalid_token", status=403):
    """This token opens nothing: it is malformed, of another waitpoint, too old, or its waitpoint does not exist."""


class WaitpointClosed(Refused, code="waitpoint_closed"):
    """The run no longer waits for this: it was answered, ran out of time, or the run has ended."""


class OwnSubmission(Refused, code="own_submission", status=403):
    """A run is not decided by its submitter: somebody else has to decide."""


class WaitpointNotFound(Refused, code="waitpoint_not_found", status=404):
    """No such waitpoint. `suspension.list_waitpoints` shows those there are."""


class AboutChanged(Refused, code="about_changed"):
    """This is not what was asked about: read it again before deciding."""


class SignalLimitExceeded(Refused, code="signal_limit_exceeded", status=429):
    """This waitpoint has as many signals as it takes."""


class ExecutionNotSuspended(Refused, code="execution_not_suspended"):
    """The run is not suspended."""


class NotSuspendable(Refused, code="waitpoint_limit_exceeded"):
    """The run has as many waitpoints as it may have."""


class StepConflict(Refused, code="step_conflict"):
    """A step of this name is finished with another outcome."""


class JournalFull(Refused, code="journal_full"):
    """The run keeps as many steps, or as much of their results, as it may."""


class SecretNotSet(Refused, code="hmac_secret_not_initialized"):
    """Tokens and links take FF_WAITPOINT_HMAC_SECRET: set it for the server, and for workers that open its store."""


class NoticesNotSetUp(Refused, code="notices_not_set_up"):
    """The server has no address for notices: set FF_NOTICE_URL and FF_NOTICE_SECRET for it."""


class InvalidPolicy(Refused, code="invalid_policy_json", status=400):
    """The policy is malformed or names something not supported."""


class InvalidCapabilities(Refused, code="invalid_capabilities", status=400):
    """A capability list holds a token that is empty, has a comma, white space or control byte, or is too long."""


class InvalidTagKey(Refused, code="invalid_tag_key", status=400):
    """A tag key must look like `name.rest`: lower case, a dot, then lower case letters, digits, dots, underscores."""


class InvalidBlockingReason(Refused, code="invalid_blocking_reason", status=400):
    """This blocking reason cannot be set by hand."""


class InvalidFrameType(Refused, code="invalid_frame_type", status=400):
    """A frame type is 1 to 64 printable ASCII characters."""


class InvalidOffset(Refused, code="invalid_offset", status=400):
    """A stream cursor is `start`, `end`, `<ms>-<seq>` or, over a whole run, `<attempt>:<ms>-<seq>`."""


class RetentionLimitExceeded(Refused, code="retention_limit_exceeded", status=400):
    """A frame's payload is at most 65,536 bytes."""


class FenceRequired(Refused, code="fence_required", status=400):
    """This operation needs the fence of the lease it acts under."""


class PartialFence(Refused, code="partial_fence_triple", status=400):
    """A fence is lease_id, lease_epoch and attempt_id: all three or none."""


class PayloadTooLarge(Refused, code="payload_too_large", status=413):
    """The body is larger than this operation takes."""


class UnsupportedContentType(Refused, code="unsupported_content_type", status=415):
    """Send the body as application/json."""


class HeadersTooLarge(Refused, code="headers_too_large", status=431):
    """The request's headers are too many or too large."""


class RequestTimeout(Refused, code="request_timeout", status=408, retryable=True):
    """The request did not arrive in time."""


class Unauthorized(Refused, code="unauthorized", status=401):
    """Send a valid token as `Authorization: Bearer <token>`."""


class Forbidden(Refused, code="forbidden", status=403):
    """The token does not allow this; `scope` says what it takes."""


class RouteNotFound(Refused, code="route_not_found", status=404):
    """No such route. The operations are listed at /openapi.json."""


class MethodNotAllowed(Refused, code="method_not_allowed", status=405):
    """This route exists, but not with this method."""


# Things that are not there ----------------------------------------------------------------------------------------


class ExecutionNotFound(Refused, code="execution_not_found", status=404):
    """No run has this id: it was never created, or retention has removed it."""


class AttemptNotFound(Refused, code="attempt_not_found", status=404):
    """The run has no attempt with this index."""


class TaskNotFound(Refused, code="task_not_found", status=404):
    """No worker has ever said that it runs a task of this name."""


class FlowNotFound(Refused, code="flow_not_found", status=404):
    """No workflow has this id."""


class EdgeNotFound(Refused, code="edge_not_found", status=404):
    """The workflow has no edge with this id."""


class ScheduleNotFound(Refused, code="schedule_not_found", status=404):
    """The namespace has no schedule of this name."""


class WorkerNotRegistered(Refused, code="worker_not_registered", status=404):
    """This worker instance is not registered, or its registration lapsed: register again."""


# State says no ----------------------------------------------------------------------------------------------------


class IdempotencyConflict(Refused, code="idempotency_conflict"):
    """The same id or idempotency key was used before with a different create command."""


class ExecutionNotActive(Refused, code="execution_not_active"):
    """The run is not active. The details say how it ended or where it is."""


class LeaseExpired(Refused, code="lease_expired"):
    """The lease ran out, and its loss is recorded: others may take over."""


class LeaseRevoked(Refused, code="lease_revoked"):
    """The lease was revoked."""


class StaleLease(Refused, code="stale_lease"):
    """The fence does not match the run's current lease: somebody else owns it now."""


class LeaseConflict(Refused, code="lease_conflict", retryable=True):
    """A worker holds a live lease on this run."""


class ExecutionNotEligible(Refused, code="execution_not_eligible"):
    """The run is not in a state in which this can be done."""


class ExecutionNotLeaseable(Refused, code="execution_not_leaseable", retryable=True):
    """The run cannot be claimed in its present state."""


class ExecutionNotTerminal(Refused, code="execution_not_terminal", retryable=True):
    """The run has not ended yet."""


class ExecutionNotReclaimable(Refused, code="execution_not_reclaimable"):
    """Only an active run whose lease expired or was revoked can be reclaimed."""


class MaxReplaysExhausted(Refused, code="max_replays_exhausted"):
    """The run was rerun as often as its policy allows."""


class FlowAlreadyTerminal(Refused, code="flow_already_terminal"):
    """The workflow has ended: rerun it to go on."""


class FlowSealed(Refused, code="flow_sealed"):
    """The workflow takes no more members, except from those that run in it."""


class ExecutionNotInFlow(Refused, code="execution_not_in_flow"):
    """The run is not a member of this workflow."""


class ExecutionAlreadyInFlow(Refused, code="execution_already_in_flow"):
    """The run is a member of another workflow, or was called by another run."""


class CycleDetected(Refused, code="cycle_detected"):
    """Members would wait for each other."""


class SelfReferencingEdge(Refused, code="self_referencing_edge"):
    """A member cannot depend on itself."""


class StaleGraphRevision(Refused, code="stale_graph_revision", retryable=True):
    """The workflow's graph has changed since this revision: read it again."""


class DependencyAlreadyExists(Refused, code="dependency_already_exists"):
    """Another edge of the workflow has this id."""


class EdgeGroupPolicyFixed(Refused, code="edge_group_policy_already_fixed"):
    """Whether the member may start has been decided already."""


class ReplayUpstreamsFirst(Refused, code="replay_upstreams_first"):
    """A run that this one depends on did not succeed: rerun that one, and this one follows by itself."""


class FailureHandled(Refused, code="failure_handled"):
    """A bulk rerun leaves out failed calls, losers of races and completed undoings: rerun such a run by its id."""


class UndoingUnderWay(Refused, code="undoing_under_way"):
    """A bulk cancel lets an undoing go on: cancel it by its id, or filter by the tag `flow.undoes`."""


class GrantAlreadyExists(Refused, code="grant_already_exists", retryable=True):
    """An unused grant for this run is still live."""


class InvalidClaimGrant(Refused, code="invalid_claim_grant"):
    """There is no such grant for this worker: it was never issued, was used, or belongs to another worker."""


class ClaimGrantExpired(Refused, code="claim_grant_expired"):
    """The grant ran out before it was used."""


class UseClaimResumed(Refused, code="use_claim_resumed_execution"):
    """The run continues an interrupted attempt: use a grant with purpose `resume`."""


class NotAResumedExecution(Refused, code="not_a_resumed_execution"):
    """The run has no interrupted attempt to continue: use a grant with purpose `claim`."""


class CapabilityMismatch(Refused, code="capability_mismatch", retryable=True):
    """The worker lacks capabilities that the run requires."""


class LaneNotAccepting(Refused, code="lane_not_accepting", retryable=True):
    """The queue's state does not allow this: resume it with `flowfabric queue resume`."""


class RouteLimitExceeded(Refused, code="route_limit_exceeded"):
    """The queue already has the most distinct combinations of task and required capabilities (10,000)."""


class InstanceReassigned(Refused, code="instance_reassigned"):
    """This worker instance is registered under another worker id."""


class StreamClosed(Refused, code="stream_closed"):
    """The attempt's stream is closed: nothing can be appended."""


class StaleOwnerCannotAppend(Refused, code="stale_owner_cannot_append"):
    """Only the holder of the live lease can append to the stream."""


class FrameSequenceGap(Refused, code="frame_sequence_gap"):
    """Frame sequences count up by one: a frame before this one is missing."""


class DocumentTooLarge(Refused, code="summary_too_large"):
    """The summary document would grow past its bound."""


class ScheduleBusy(Refused, code="schedule_busy", retryable=True):
    """The schedule's last run still goes on."""


# Limits -----------------------------------------------------------------------------------------------------------


class ScheduleLimitExceeded(Refused, code="schedule_limit_exceeded", status=429):
    """The namespace has as many schedules as it may have."""


class ResourceExhausted(Refused, code="resource_exhausted", status=429, retryable=True):
    """A bounded pool is full: try again shortly."""


class WorkerAtCapacity(Refused, code="worker_at_capacity", status=429, retryable=True):
    """The worker runs as many tasks as it may."""


def _with_subclasses(kind: type[FlowFabricError]) -> list[type[FlowFabricError]]:
    return [kind, *(each for child in kind.__subclasses__() for each in _with_subclasses(child))]


BY_CODE: Mapping[str, type[FlowFabricError]] = {kind.code: kind for kind in _with_subclasses(FlowFabricError)}
"""Every error class by its code."""


def from_code(code: str, message: str | None, details: Mapping[str, Detail] | None = None) -> FlowFabricError:
    """Rebuild the error that a reply names; a code this version does not know becomes a plain `Refused`."""
    kind = BY_CODE.get(code)
    if kind is None:
        return Refused(message or code, code=code, **dict(details or {}))
    return kind(message or None, **dict(details or {}))
