"""The end of a called run is a signal for its caller.

Judging the caller's condition reads all its waitpoints. A caller of many therefore notes how many successes cannot end
its wait, and these write only their own waitpoints.
"""

from __future__ import annotations

from typing import Final

from flowfabric.contract import limits
from flowfabric.contract.conditions import (
    AllOf,
    AnyOf,
    Condition,
    Count,
    SignalFacts,
    Single,
    count_signals,
    keys_of,
)
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.execution import Loaded
from flowfabric.contract.relations import called_by
from flowfabric.contract.signal import SignalDecide
from flowfabric.contract.states import LifecyclePhase, TerminalOutcome
from flowfabric.rules import signal
from flowfabric.rules.view import Subject, View
from flowfabric.rules.waitpoints import (
    WANTS,
    WaitpointRecord,
    document_of,
    make_waitpoint,
    seen_at,
    suspension_of,
    waitpoint_at,
    waitpoint_of,
    waitpoints_of,
)

FEW_CALLS: Final = 64
"""The waitpoints of so many cost less than a second load."""
_SUCCESS: Final = TerminalOutcome.SUCCESS.value


def prepare(view: View, child: Subject) -> None:
    """Have the waitpoints of a caller of few loaded together with it."""
    if child.relations.parent is not None and child.relations.number < FEW_CALLS:
        view.look((child.relations.parent,), WANTS)


def ring(view: View, parent: Subject, child: Subject) -> None:
    """Give a caller the signal of a call's end."""
    key, (epoch, quiet) = child.relations.wakes, parent.relations.quiet_ends
    is_waiting = parent.record.state.lifecycle_phase is LifecyclePhase.SUSPENDED
    is_quiet = quiet > 0 and epoch == parent.record.lease_epoch and child.relations.counted == _SUCCESS
    if (is_quiet or not is_waiting) and (waitpoint := _find_alone(view, parent, key)) is not None:
        _send(view, parent, child, waitpoint, Loaded(parent.definition, parent.record))
        if is_quiet:
            parent.relate(quiet_ends=(epoch, quiet - 1))
        return
    view.look((parent.id,), WANTS)
    waitpoint = waitpoint_at(parent.loaded, key) or make_waitpoint(parent.loaded, key, view.now_ms)
    _send(view, parent, child, waitpoint, parent.loaded)
    quiet = _count_quiet(parent.loaded) if parent.relations.live > FEW_CALLS else 0
    parent.relate(quiet_ends=(parent.record.lease_epoch, quiet) if quiet else (0, 0))


def _find_alone(view: View, parent: Subject, key: str) -> WaitpointRecord | None:
    """Return a waitpoint without reading the others; None if it may have an id from before a rerun."""
    new = make_waitpoint(parent.loaded, key, view.now_ms)
    view.document(parent, (DocumentKind.WAITPOINT, new.waitpoint_id))
    return waitpoint_of(parent.loaded, new.waitpoint_id) or (None if parent.record.replays else new)


def _send(view: View, parent: Subject, child: Subject, waitpoint: WaitpointRecord, loaded: Loaded) -> None:
    """Send the signal. It can end only a suspension that `loaded` has."""
    command = SignalDecide(
        execution_id=parent.id,
        waitpoint_id=waitpoint.waitpoint_id,
        name=child.relations.counted,
        idempotency_key=f"{child.id} {child.record.completed_at_ms}",
        actor="flow",
    )
    documents = {**loaded.documents, **document_of(waitpoint)}
    parent.take(
        signal.decide(Loaded(loaded.definition, loaded.record, documents=documents), command, view.now_ms)
    )


def _count_quiet(loaded: Loaded) -> int:
    """Return how many further successes of calls cannot end a run's suspension."""
    if (suspension := suspension_of(loaded)) is None:
        return 0
    seen = seen_at(waitpoints_of(loaded, keys_of(suspension.condition)))
    return _count_lacking(suspension.condition, seen) - 1


def _count_lacking(condition: Condition, seen: tuple[SignalFacts, ...]) -> int:
    """Return the least number of successes of calls after which the last one can make a condition true."""
    match condition:
        case AnyOf(members=members):
            return min(_count_lacking(member, seen) for member in members)
        case AllOf():
            return 1
        case Single(name=name) | Count(name=name) if name in (None, _SUCCESS):
            are_calls = {called_by(key) is not None for key in keys_of(condition)}
            if are_calls == {True} and isinstance(condition, Count):
                return condition.n - count_signals(condition, seen)
            return 1 if True in are_calls else limits.STEPS_MAX
        case _:
            return limits.STEPS_MAX
