"""Decisions that are not written yet: each is made about the state that the one before it left.

Rules are pure, so any number of callers can be decided one after the other about executions that were loaded once. A
store gets one `Change` for each execution that any of them looked at.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from flowfabric.backends.deciding import DecisionRequest
from flowfabric.contract.attempt import AttemptRecord
from flowfabric.contract.documents import DocumentKey, Wanted
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import ExecutionRecord, Loaded
from flowfabric.contract.ids import AttemptId, ExecutionId
from flowfabric.contract.lease import LeaseEvent
from flowfabric.contract.payloads import Payload
from flowfabric.rules.decision import Decision

HOLDS_MS = 5_000
"""How old the time of a decision may be when it is written."""


class LoadedRuns(msgspec.Struct, frozen=True, kw_only=True):
    """Executions as they were read together."""

    now_ms: int
    """The store's time."""
    loaded: Mapping[ExecutionId, Loaded]
    """The runs that exist."""
    versions: Mapping[ExecutionId, Any]
    """Versions, by which the store checks that a run is unchanged."""
    formers: Mapping[AttemptId, AttemptRecord] = {}
    """Superseded attempts that were requested."""

    def merge_load(self, execution_ids: Collection[ExecutionId], later: LoadedRuns) -> LoadedRuns:
        """Return these runs as a later load has found them, and the others as they were."""
        kept = {each: loaded for each, loaded in self.loaded.items() if each not in execution_ids}
        return LoadedRuns(
            now_ms=max(self.now_ms, later.now_ms),
            loaded={**kept, **later.loaded},
            versions={**self.versions, **later.versions},
            formers={**self.formers, **later.formers},
        )


class Change(msgspec.Struct, kw_only=True):
    """The change of one run; without `after` it only has to be as it was read."""

    before: Loaded
    version: Any
    after: ExecutionRecord | None = None
    events: list[LeaseEvent] = []
    """To be appended to its history, which ends with the last of them at `after.history_count`."""
    superseded: list[AttemptRecord] = []
    clear_result: bool = False
    result: Payload | None = None
    drop: set[Wanted] = set()
    """Documents to remove before others are written."""
    put: dict[DocumentKey, bytes] = {}
    """Documents to write."""


class CommitResult(msgspec.Struct, frozen=True):
    """The outcome of a commit."""

    is_done: bool
    version: Any = None
    """That of the execution as it was written, if it was the only one."""


class Draft:
    """Decisions about loaded runs, not written yet."""

    def __init__(self, found: LoadedRuns, *, is_shared: bool = True) -> None:
        """`is_shared`: the runs may have documents that a caller has not requested."""
        self._found = found
        self._is_shared = is_shared
        self._now: dict[ExecutionId, Loaded] = dict(found.loaded)
        self.changes: dict[ExecutionId, Change] = {}
        self.valid_until_ms = found.now_ms + HOLDS_MS
        """Until when a rule would decide the same: a lease, for example, must not run out before this is written."""
        for execution_id, loaded in found.loaded.items():
            self.changes[execution_id] = Change(before=loaded, version=found.versions[execution_id])
            for at_ms in _instants_of(loaded.record):
                if at_ms is not None and found.now_ms < at_ms <= self.valid_until_ms:
                    self.valid_until_ms = at_ms - 1

    def decide(self, asked: DecisionRequest) -> Decision[Any]:
        """Decide for one caller.

        Raises: ExecutionNotFound, and whatever a rule with a bug raises.
        """
        loaded = self._now.get(asked.execution_id)
        if loaded is None:
            raise ExecutionNotFound(execution_id=asked.execution_id)
        if asked.attempt_id is not None and (former := self._found.formers.get(asked.attempt_id)):
            loaded = msgspec.structs.replace(loaded, former=former)
        if self._is_shared:
            loaded = _with_documents(loaded, asked.wants)
        # When the server's clock jumps back, time stands still for these executions.
        now_ms = max(self._found.now_ms, loaded.record.last_mutation_at_ms)
        others: dict[ExecutionId, Loaded] = {}
        for execution_id in asked.beside:
            if (found := self._now.get(execution_id)) is not None:
                others[execution_id] = _with_documents(found, asked.wants) if self._is_shared else found
                now_ms = max(now_ms, found.record.last_mutation_at_ms)
        decision = asked.decide(msgspec.structs.replace(loaded, others=others) if others else loaded, now_ms)
        self._take(asked.execution_id, decision)
        for execution_id, other in decision.others.items():
            self._take(execution_id, other)
        return decision

    def state_after(self, execution_id: ExecutionId, version: Any, wants: Sequence[Wanted]) -> LoadedRuns:
        """Return one execution as it is once this is written, with these documents."""
        return LoadedRuns(
            now_ms=self._found.now_ms,
            loaded={execution_id: _with_documents(self._now[execution_id], wants)},
            versions={execution_id: version},
        )

    def _take(self, execution_id: ExecutionId, decision: Decision[Any]) -> None:
        assert decision.delete is None, "only native operations delete"
        if decision.record is None:
            return
        change = self.changes[execution_id]
        change.after = decision.record
        change.events.extend(decision.events)
        if decision.superseded is not None:
            change.superseded.append(decision.superseded)
        change.clear_result |= decision.clear_result
        if decision.result is not None or decision.clear_result:
            change.result = decision.result
        documents = self._now[execution_id].documents
        if decision.drop:
            documents, change.put = left_of(documents, decision.drop), left_of(change.put, decision.drop)
            change.drop.update(decision.drop)
        if decision.put:
            documents = {**documents, **decision.put}
            change.put.update(decision.put)
        self._now[execution_id] = Loaded(change.before.definition, decision.record, documents=documents)


def _with_documents(loaded: Loaded, wants: Sequence[Wanted]) -> Loaded:
    """Return a run with only the documents that one caller has requested."""
    wanted = set(wants)
    if wanted.issuperset(loaded.documents):
        return loaded
    kept = {key: data for key, data in loaded.documents.items() if key in wanted or (key[0], None) in wanted}
    return msgspec.structs.replace(loaded, documents=kept)


def left_of(documents: Mapping[DocumentKey, bytes], drop: Sequence[Wanted]) -> dict[DocumentKey, bytes]:
    """Return the documents that are left when some are removed."""
    dropped = set(drop)
    return {
        (kind, key): data
        for (kind, key), data in documents.items()
        if (kind, key) not in dropped and (kind, None) not in dropped
    }


def _instants_of(record: ExecutionRecord) -> Sequence[int | None]:
    """Return the instants from which a rule may decide otherwise."""
    attempt, lease, grant = record.attempt, record.lease, record.grant
    return (
        lease.expires_at_ms if lease is not None else None,
        attempt.timeout_at_ms if attempt is not None else None,
        grant.expires_at_ms if grant is not None else None,
        record.deadline_at_ms,
        record.not_before_ms,
        record.reclaim_at_ms,
        record.retention_due_at_ms,
    )
