"""A run's record as flat, named values: columns of its row in Postgres, and packed fields of its hash in Valkey.

Both stores use these names, and their functions read and write the same values. Texts and nested values have a form
for each store, in its `record`. What must stay true: `record_of` is the inverse of `columns_of`.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from flowfabric.backends.definitions import decode_document
from flowfabric.backends.vectors import NUMBERS, VECTORS
from flowfabric.contract.attempt import AttemptRecord, Failure
from flowfabric.contract.execution import ExecutionRecord
from flowfabric.contract.ids import ExecutionId, Namespace, WorkerId, WorkerInstance
from flowfabric.contract.lease import ExpiredLease, Lease, LeaseRecord
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import AttemptRecordState, AttemptType, StreamClosedReason

_ATTEMPT_TYPES: Final = {each.value: each for each in AttemptType}


class NamedRow(Protocol):
    """A row whose columns are read by name."""

    def __getitem__(self, name: str, /) -> Any: ...


def record_of(row: NamedRow, attempt_failure: Failure | None, **nested: Any) -> ExecutionRecord:
    """Build a record; `nested` are the fields that the store has decoded itself.

    Missing values of a damaged record become 0, so that fsck can report the damage.
    """
    lease = None
    if row["lease_id"] is not None:
        lease = LeaseRecord(
            lease_id=row["lease_id"],
            claim_id=row["claim_id"],
            acquired_at_ms=row["acquired_at_ms"] or 0,
            renewed_at_ms=row["renewed_at_ms"],
            ttl_ms=row["ttl_ms"] or 0,
            expires_at_ms=row["expires_at_ms"] or 0,
            lost_at_ms=row["lost_at_ms"],
            lost_reason=row["lost_reason"],
            lease_epoch=row["lease_epoch"],
            worker_id=row["worker_id"] or WorkerId(""),
            worker_instance=row["worker_instance"] or WorkerInstance(""),
        )
    return ExecutionRecord(
        priority=row["priority"],
        eligible_since_ms=row["eligible_since_ms"],
        run_started_at_ms=row["run_started_at_ms"],
        last_mutation_at_ms=row["last_mutation_at_ms"],
        history_count=row["history_count"],
        lease_epoch=row["lease_epoch"],
        total_attempt_count=row["total_attempt_count"],
        retry_count=row["retry_count"],
        reclaim_count=row["reclaim_count"],
        replay_count=row["replay_count"],
        started_at_ms=row["started_at_ms"],
        completed_at_ms=row["completed_at_ms"],
        retention_due_at_ms=row["retention_due_at_ms"],
        frames_trim_at_ms=row["frames_trim_at_ms"],
        stream_due_at_ms=row["stream_due_at_ms"],
        not_before_ms=row["not_before_ms"],
        deadline_at_ms=row["deadline_at_ms"],
        reclaim_at_ms=row["reclaim_at_ms"],
        flow_id=row["flow_id"],
        settle_at_ms=row["settle_at_ms"],
        state=VECTORS[int(row["vector"])],
        lease=lease,
        attempt=attempt_of(row, attempt_failure) if row["attempt_id"] is not None else None,
        reclaim_ready=bool(row["reclaim_ready"]),
        reclaim_exempt=bool(row["reclaim_exempt"]),
        is_related=bool(row["is_related"]),
        is_last_lease=bool(row["is_last_lease"]),
        **nested,
    )


def attempt_of(row: NamedRow, failure: Failure | None) -> AttemptRecord:
    """Build a superseded attempt, or the latest one from the columns of its run."""
    reason = row["stream_closed_reason"]
    return AttemptRecord(
        attempt_id=row["attempt_id"],
        attempt_index=row["attempt_index"] or 0,
        attempt_type=AttemptType(row["attempt_type"]),
        state=AttemptRecordState(row["attempt_state"]),
        started_at_ms=row["attempt_started_at_ms"] or 0,
        worker_id=row["worker_id"],
        worker_instance=row["worker_instance"],
        lease_epoch=row["attempt_epoch"] or 0,
        timeout_at_ms=row["timeout_at_ms"],
        previous_attempt_index=row["previous_attempt_index"],
        ended_at_ms=row["attempt_ended_at_ms"],
        stream_closed_at_ms=row["stream_closed_at_ms"],
        stream_closed_reason=StreamClosedReason(reason) if reason is not None else None,
        failure=failure,
    )


def lease_of(
    execution_id: ExecutionId,
    row: NamedRow,
    document: bytes,
    tags: dict[str, str],
    payload: Payload,
    sequence: int,
) -> Lease:
    """Build a claimed lease as `rules.lease.view` does, without the cost of the whole record.

    `document` is the stored definition, `sequence` the last one of the attempt's stream.
    """
    definition = decode_document(document)
    retry = definition.policy.retry_policy
    expires_at_ms, ttl_ms = row["expires_at_ms"] or 0, row["ttl_ms"] or 0
    return Lease(
        execution_id=execution_id,
        namespace=definition.namespace,
        lane=definition.lane,
        route=definition.route,
        kind=definition.kind,
        priority=row["priority"],
        input=payload,
        tags=tags,
        policy=definition.policy,
        idempotency_key=definition.idempotency_key,
        traceparent=definition.traceparent,
        lease_id=row["lease_id"],
        lease_epoch=row["lease_epoch"],
        lease_ttl_ms=ttl_ms,
        lease_expires_at_ms=expires_at_ms,
        renewal_deadline_ms=expires_at_ms - ttl_ms // 3,
        attempt_id=row["attempt_id"],
        attempt_index=row["attempt_index"],
        attempt_type=_ATTEMPT_TYPES[row["attempt_type"]],
        resumed=row["attempt_epoch"] != row["lease_epoch"],
        attempt_timeout_at_ms=row["timeout_at_ms"],
        deadline_at_ms=row["deadline_at_ms"],
        retry_count=row["retry_count"],
        max_retries=retry.max_retries if retry is not None else 0,
        frame_sequence=sequence,
        created_at_ms=row["created_at_ms"],
        creator=definition.creator,
    )


def lost_lease_of(execution_id: ExecutionId, namespace: str, row: NamedRow) -> ExpiredLease:
    """Build an entry of the list of lost leases."""
    return ExpiredLease(
        execution_id=execution_id,
        namespace=Namespace(namespace),
        lease_id=row["lease_id"],
        lease_epoch=row["lease_epoch"],
        worker_instance=row["worker_instance"],
        expires_at_ms=row["lost_at_ms"],
        attempt_index=row["attempt_index"],
        reason=row["lost_reason"] or "lease_expired",
    )


def columns_of(record: ExecutionRecord) -> dict[str, Any]:
    """Return a record's columns but for its flags, which each store writes in its own way."""
    lease = record.lease
    return {
        "vector": NUMBERS[record.state],
        "priority": record.priority,
        "eligible_since_ms": record.eligible_since_ms,
        "run_started_at_ms": record.run_started_at_ms,
        "last_mutation_at_ms": record.last_mutation_at_ms,
        "history_count": record.history_count,
        "lease_epoch": record.lease_epoch,
        "total_attempt_count": record.total_attempt_count,
        "retry_count": record.retry_count,
        "reclaim_count": record.reclaim_count,
        "replay_count": record.replay_count,
        "started_at_ms": record.started_at_ms,
        "completed_at_ms": record.completed_at_ms,
        "retention_due_at_ms": record.retention_due_at_ms,
        "frames_trim_at_ms": record.frames_trim_at_ms,
        "stream_due_at_ms": record.stream_due_at_ms,
        "not_before_ms": record.not_before_ms,
        "deadline_at_ms": record.deadline_at_ms,
        "reclaim_at_ms": record.reclaim_at_ms,
        "flow_id": record.flow_id,
        "settle_at_ms": record.settle_at_ms,
        "lease_id": lease and lease.lease_id,
        "claim_id": lease and lease.claim_id,
        "acquired_at_ms": lease and lease.acquired_at_ms,
        "renewed_at_ms": lease and lease.renewed_at_ms,
        "ttl_ms": lease and lease.ttl_ms,
        "expires_at_ms": lease and lease.expires_at_ms,
        "lost_at_ms": lease and lease.lost_at_ms,
        "lost_reason": lease and lease.lost_reason,
        **attempt_columns_of(record.attempt),
    }


def attempt_columns_of(attempt: AttemptRecord | None) -> dict[str, Any]:
    """Return an attempt's columns but for its failure and its answers; its worker is also that of the lease."""
    return {
        "attempt_id": attempt and attempt.attempt_id,
        "attempt_index": attempt and attempt.attempt_index,
        "attempt_type": attempt and attempt.attempt_type,
        "attempt_state": attempt and attempt.state,
        "attempt_started_at_ms": attempt and attempt.started_at_ms,
        "worker_id": attempt and attempt.worker_id,
        "worker_instance": attempt and attempt.worker_instance,
        "attempt_epoch": attempt and attempt.lease_epoch,
        "timeout_at_ms": attempt and attempt.timeout_at_ms,
        "previous_attempt_index": attempt and attempt.previous_attempt_index,
        "attempt_ended_at_ms": attempt and attempt.ended_at_ms,
        "stream_closed_at_ms": attempt and attempt.stream_closed_at_ms,
        "stream_closed_reason": attempt and attempt.stream_closed_reason,
    }
