"""Until when an execution is kept that has ended and is part of something else."""

from __future__ import annotations

from typing import Final

from flowfabric.contract import limits
from flowfabric.rules.due_between import is_flow, is_kept, is_stopped_submit, is_undoer, keeps_children
from flowfabric.rules.view import Subject, View

UNDOING_OUTLASTS_MS: Final = 60_000
"""Timers that are due together are served in any order, and a run must not be rerun after its undoing has gone."""


def kept_until_ms(view: View, subject: Subject, parent: Subject | None) -> int:
    """Return when its parent has ended and its own time is over; a member stays as long as its flow.

    What may have to be undone stays for the task that does so.
    """
    until_ms = view.now_ms + _retention_ms(subject)
    if parent is None:
        return until_ms
    if not parent.is_ended:
        return limits.TIMESTAMP_MAX_MS
    # A rerun of the parent goes on with these. No `keep` applies to a flow.
    if (is_flow(subject) or is_stopped_submit(subject)) and not parent.has_succeeded:
        until_ms = max(until_ms, view.now_ms + _retention_ms(parent))
    parents_ms = parent.record.retention_due_at_ms or 0
    if is_flow(parent) or is_undoer(parent):
        until_ms = max(until_ms, parents_ms)
    # A rerun reads in the undoing which steps to do again, and the next undoing which called tasks to leave out.
    if subject.relations.undoes and parent.relations.was_undone:
        until_ms = max(until_ms, min(parents_ms + UNDOING_OUTLASTS_MS, limits.TIMESTAMP_MAX_MS))
    if _is_for_undoing(subject, parent):
        until_ms = max(until_ms, _to_undo_until_ms(view, subject, parent))
    return until_ms


def _retention_ms(subject: Subject) -> int:
    retention_ms = subject.definition.policy.retention_ms
    return retention_ms if retention_ms is not None else limits.RETENTION_DEFAULT_MS


def _is_for_undoing(subject: Subject, parent: Subject) -> bool:
    """Say whether it or its caller may have to be undone. The undoing replays the caller, which reads its result."""
    is_needed = is_flow(subject) or (subject.has_succeeded and not subject.relations.outlives)
    if is_needed and parent.relations.was_undone and not subject.relations.undoes:
        return True  # a failed undoing may be rerun
    noted = (subject.relations, parent.relations) if is_needed else (subject.relations,)
    return any(each.undo_at_ms is not None or each.undoing > 0 for each in noted)


def _to_undo_until_ms(view: View, subject: Subject, parent: Subject) -> int:
    """Return until when a task above, at any height, may undo it; 0 when all have succeeded."""
    below, above = subject, parent
    while is_flow(above) or above.has_succeeded:
        caller = view.parent(above)
        # A task that was rerun passes no undoing on to its former calls.
        if caller is None or not keeps_children(above) or (below.relations.outlives and above.has_succeeded):
            return 0
        below, above = above, caller
    # Only the release of a kept parent releases its children. The task above may have changed since it came.
    if (not above.is_ended or above.relations.undoing) and is_kept(parent):
        return limits.TIMESTAMP_MAX_MS
    return view.now_ms + max(limits.RETENTION_TO_UNDO_MS, _retention_ms(above))  # its undoing may be rerun
