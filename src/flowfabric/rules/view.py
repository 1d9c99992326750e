"""The runs of a decision about several: how they are loaded, read and changed.

A rule finds out as it goes which runs it needs. Looking at one that is not loaded interrupts the rule; the store loads
it, and the rule starts again. So a rule must reach the same point again with the same runs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from flowfabric.contract.documents import DocumentKey, DocumentKind, Wanted
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import ExecutionRecord, Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import LeaseEvent
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import (
    FLOW_LANE,
    PIECE,
    RELATIONS_KEY,
    Relations,
    Upstream,
    decode,
    decode_upstreams,
    encode,
    pack_uuid,
    unpack_id,
)
from flowfabric.contract.states import (
    EligibilityState,
    LifecyclePhase,
    OwnershipState,
    TerminalOutcome,
)
from flowfabric.rules.decision import Decision

Answer = TypeVar("Answer")

AT_ONCE_MAX: Final = 64
"""Runs in one decision: a store holds up other writers while it writes them."""
ALWAYS: Final[tuple[Wanted, ...]] = (
    RELATIONS_KEY,
    (DocumentKind.SUSPENSION, ""),
    (DocumentKind.DEPENDENT, "0"),
)
"""Documents that nearly every decision needs."""


class MoreNeeded(Exception):
    """More has to be loaded before this can be decided."""

    def __init__(self, executions: Iterable[ExecutionId] = (), wants: Iterable[Wanted] = ()) -> None:
        super().__init__()
        self.executions: Final = tuple(executions)
        self.wants: Final = tuple(wants)


class EarlyDecision(Exception):
    """A rule about the first run alone has decided, and nothing else is to be done."""

    def __init__(self, decision: Decision[Any]) -> None:
        super().__init__()
        self.decision: Final = decision


class Subject:
    """One execution in a decision: as it was found, and as it will be."""

    __slots__ = (
        "_answers",
        "_state",
        "clears_result",
        "definition",
        "documents",
        "drop",
        "events",
        "found",
        "id",
        "put",
        "record",
        "relations",
        "result",
        "were",
    )

    def __init__(self, loaded: Loaded) -> None:
        self.found: Final = loaded
        self.definition: Final = loaded.definition
        self.id: Final = loaded.definition.execution_id
        self.record: ExecutionRecord = loaded.record
        self.documents: dict[DocumentKey, bytes] = dict(loaded.documents)
        self.relations: Relations = decode(self.documents.get(RELATIONS_KEY))
        self.were: Final = self.relations
        self.events: list[LeaseEvent] = []
        self.put: dict[DocumentKey, bytes] = {}
        self.drop: list[Wanted] = []
        self.clears_result: bool = False
        self.result: Payload | None = None
        self._state: tuple[object, object] = (None, None)
        self._answers: dict[object, Any] = {}

    def once(self, question: Callable[..., Answer], *arguments: object) -> Answer:
        """Answer a question that only its record and relations decide, once for as long as they stay as they are."""
        record, relations = self._state
        if record is not self.record or relations is not self.relations:
            self._state = self.record, self.relations
            self._answers = {}
        elif question in self._answers:
            return self._answers[question]
        answer = self._answers[question] = question(self, *arguments)
        return answer

    @property
    def loaded(self) -> Loaded:
        """It as it is now, for rules about single executions."""
        return Loaded(self.definition, self.record, documents=self.documents)

    @property
    def is_changed(self) -> bool:
        """Whether there is something to write."""
        is_beside = bool(self.put) or bool(self.drop)
        return self.record is not self.found.record or self.relations is not self.were or is_beside

    @property
    def is_ended(self) -> bool:
        """Whether it has ended."""
        return self.record.state.lifecycle_phase is LifecyclePhase.TERMINAL

    @property
    def has_succeeded(self) -> bool:
        """Whether it has ended with success."""
        return self.record.state.terminal_outcome is TerminalOutcome.SUCCESS

    @property
    def is_leased(self) -> bool:
        """Whether a worker holds it."""
        return self.record.state.ownership_state is OwnershipState.LEASED

    @property
    def waits(self) -> bool:
        """Whether it waits for others: to start, or to go on."""
        return self.record.state.eligibility_state is EligibilityState.BLOCKED_BY_DEPENDENCIES

    def set(self, **changes: Any) -> None:
        """Change its record."""
        self.record = replace(self.record, **changes)

    def relate(self, **changes: Any) -> None:
        """Change its relations."""
        self.relations = replace(self.relations, **changes)

    def store(self, key: DocumentKey, data: bytes) -> None:
        """Write a document beside it."""
        self.put[key] = self.documents[key] = data

    def remove(self, wanted: Wanted) -> None:
        """Remove a document beside it, or all of a kind."""
        kind, key = wanted
        for each in [each for each in self.documents if each == wanted or (key is None and each[0] is kind)]:
            del self.documents[each]
            self.put.pop(each, None)
        self.drop.append(wanted)

    def take(self, decision: Decision[Any]) -> None:
        """Apply the decision of a rule about single runs."""
        assert decision.superseded is None and not decision.others
        if decision.record is None:
            return
        self.record = decision.record
        self.events += decision.events
        self.clears_result |= decision.clear_result
        if decision.result is not None or decision.clear_result:
            self.result = decision.result
        for wanted in decision.drop:
            self.remove(wanted)
        for key, data in decision.put.items():
            self.store(key, data)


class View:
    """The executions of one decision."""

    def __init__(self, loaded: Loaded, now_ms: int, requests: LoadRequests, most: int) -> None:
        self.now_ms: Final = now_ms
        self.first: Final = loaded.definition.execution_id
        self._found: Final = {self.first: loaded, **loaded.others}
        self._requests: Final = requests
        self._most: Final = most
        self._seen: Final[dict[ExecutionId, Subject | None]] = {}

    def room(self, many: int = 1) -> bool:
        """Say whether so many more executions may be looked at."""
        return len(self._seen) + many <= self._most

    def get(self, execution_id: ExecutionId) -> Subject | None:
        """Look at an execution; None when it does not exist, or no longer."""
        if execution_id in self._seen:
            return self._seen[execution_id]
        self.look((execution_id,))
        loaded = self._found.get(execution_id)
        subject = self._seen[execution_id] = Subject(loaded) if loaded is not None else None
        return subject

    def the(self, execution_id: ExecutionId) -> Subject:
        """Look at an execution that is there."""
        subject = self.get(execution_id)
        assert subject is not None, f"{execution_id} is gone"
        return subject

    def parent(self, subject: Subject) -> Subject | None:
        """Look at a run's parent; None when retention has removed it, also if a later run has its id."""
        parent_id, number = subject.relations.parent, subject.relations.number
        parent = self.get(parent_id) if parent_id is not None else None
        if parent is None or parent.definition.created_at_ms <= subject.definition.created_at_ms:
            return parent
        children = parent.relations.children
        is_new = not (children or parent.relations.has_begun) and subject.record.started_at_ms is None
        if is_new and parent.definition.lane == FLOW_LANE:  # it may be written after its member
            return parent
        is_listed = number < children and subject.id in self.ids(
            parent, DocumentKind.CHILD, number, number + 1
        )
        return parent if is_listed else None

    def has(self, executions: Iterable[ExecutionId]) -> bool:
        """Say whether all of these have been loaded."""
        return all(each in self._requests.executions or each in self._found for each in executions)

    def look(self, executions: Iterable[ExecutionId], wants: Collection[Wanted] = ()) -> None:
        """Have runs loaded together that are needed next, with these documents."""
        requests, found = self._requests, self._found
        missing = [
            each
            for each in executions
            if (each not in found and each not in requests.executions)
            or (wants and requests.lacks(each, wants))
        ]
        if missing:
            raise MoreNeeded(missing, wants)

    def document(self, subject: Subject, key: DocumentKey) -> bytes | None:
        """Read a document beside an execution."""
        if key not in subject.documents and self._requests.lacks(subject.id, (key,)):
            # If a second run needs the same document, the others probably do, too.
            raise MoreNeeded(() if key in self._requests.wants else (subject.id,), (key,))
        return subject.documents.get(key)

    def need(self, *wants: Wanted) -> None:
        """Have documents loaded beside each execution."""
        if any(self._requests.lacks(each, wants) for each in self._found):
            raise MoreNeeded(wants=wants)

    @property
    def subjects(self) -> list[Subject]:
        """All that were looked at."""
        return [subject for subject in self._seen.values() if subject is not None]

    # Lists --------------------------------------------------------------------------------------------------------

    def ids(self, subject: Subject, kind: DocumentKind, start: int, stop: int) -> list[ExecutionId]:
        """Read part of a list of executions."""
        found: list[ExecutionId] = []
        for piece, first, last in _pieces(start, stop):
            data = self.document(subject, (kind, str(piece))) or b""
            found += [unpack_id(subject.id, data[at * 16 : at * 16 + 16]) for at in range(first, last)]
        return found

    def upstreams(self, subject: Subject, start: int, stop: int) -> list[Upstream]:
        """Read part of the list of a run's dependencies."""
        found: list[Upstream] = []
        for piece, first, last in _pieces(start, stop):
            data = self.document(subject, (DocumentKind.UPSTREAM, str(piece)))
            found += decode_upstreams(data)[first:last] if data is not None else []
        return found

    def append(self, subject: Subject, kind: DocumentKind, size: int, execution_id: ExecutionId) -> None:
        """Add an execution to a list that has so many."""
        key = (kind, str(size // PIECE))
        data = self.document(subject, key) if size % PIECE else None
        subject.store(key, (data or b"") + pack_uuid(execution_id))

    def append_upstream(self, subject: Subject, upstream: Upstream) -> None:
        """Add an edge to an execution."""
        size = subject.relations.upstreams
        key = (DocumentKind.UPSTREAM, str(size // PIECE))
        data = self.document(subject, key) if size % PIECE else None
        subject.store(key, encode([*(decode_upstreams(data) if data is not None else ()), upstream]))


def _pieces(start: int, stop: int) -> list[tuple[int, int, int]]:
    """Return which entries of which pieces of a list are meant."""
    return [
        (piece, max(start - piece * PIECE, 0), min(stop - piece * PIECE, PIECE))
        for piece in range(start // PIECE, (stop + PIECE - 1) // PIECE)
    ]


class LoadRequests(msgspec.Struct):
    """The runs and documents that a decision has requested so far."""

    executions: set[ExecutionId]
    wants: set[Wanted]
    earlier: dict[ExecutionId, frozenset[Wanted]] = {}
    """For runs that were loaded before `wants` grew, the documents that they have."""

    def lacks(self, execution_id: ExecutionId, wants: Iterable[Wanted]) -> bool:
        """Say whether a run was loaded without any of these documents."""
        has = self.earlier.get(execution_id, self.wants)
        return any(each not in has and (each[0], None) not in has for each in wants)

    def add(self, unseen: MoreNeeded, first: ExecutionId) -> None:
        """Note the next load: of the runs that are named, or else of all."""
        if not unseen.executions:
            self.earlier.clear()
        elif not self.wants.issuperset(unseen.wants):
            self.earlier = dict.fromkeys((first, *self.executions), frozenset(self.wants)) | self.earlier
        for each in unseen.executions:
            self.earlier.pop(each, None)
        self.executions.update(unseen.executions)
        self.wants.update(unseen.wants)


WakesAt = Callable[[View, Subject], int | None]
"""Returns when a changed run has to be settled next."""


def together(
    rule: Callable[[View], Any],
    wakes_at: WakesAt,
    executions: Iterable[ExecutionId] = (),
    wants: Iterable[Wanted] = ALWAYS,
    most: int = AT_ONCE_MAX,
) -> Callable[[Loaded, int], Decision[Any]]:
    """Make a rule about several executions one that a store can carry out; `executions` are loaded first.

    The rule returns its answer or raises its refusal, which writes nothing.
    """
    requests = LoadRequests(set(executions), set(wants))

    def decide(loaded: Loaded, now_ms: int) -> Decision[Any]:
        view = View(loaded, now_ms, requests, most)
        try:
            reply = rule(view)
            # Finding the next instant to settle may need more documents, too.
            changed = {each.id: _writes_of(view, each, wakes_at) for each in view.subjects if each.is_changed}
        except MoreNeeded as unseen:
            requests.add(unseen, view.first)
            return Decision(more=unseen.executions, more_wants=unseen.wants)
        except EarlyDecision as decided:
            return decided.decision
        except Refused as refusal:
            return Decision(refusal=refusal)
        own = changed.pop(view.first, None) or Decision()
        return replace(own, reply=reply, others=changed)

    return decide


def _writes_of(view: View, subject: Subject, wakes_at: WakesAt) -> Decision[Any]:
    """Return the writes for one run that has changed."""
    is_related = subject.relations is not subject.were
    if is_related:
        subject.store(RELATIONS_KEY, encode(subject.relations))
    return Decision(
        record=replace(
            subject.record,
            settle_at_ms=wakes_at(view, subject),
            is_related=is_related or subject.record.is_related,
            last_mutation_at_ms=view.now_ms,
        ),
        events=tuple(subject.events),
        result=subject.result,
        clear_result=subject.clears_result,
        put=subject.put,
        drop=tuple(subject.drop),
    )
