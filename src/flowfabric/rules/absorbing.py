"""Failures that a workflow or a caller has gone on without. Reruns of many runs leave these alone."""

from __future__ import annotations

from typing import Final

from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.ids import ExecutionId
from flowfabric.rules.due_between import is_flow, is_stopped_submit, is_undoer
from flowfabric.rules.view import Subject, View

DEPENDENTS_MAX: Final = 8
"""A failed member with more dependents, direct or not, is rerun with its workflow, whether they need it or not."""


def is_handled(view: View, run: Subject) -> bool:
    """Say whether a rerun may repeat the answer to a failure: an undoing, or the work of a winner or a fallback."""
    if run.has_succeeded:
        return is_undoer(run)
    seen: set[ExecutionId] = set()  # earlier versions accepted a circle of workflows
    while run.relations.parent is not None and run.id not in seen:
        seen.add(run.id)
        if run.relations.outlives:
            return is_stopped_submit(run)
        parent = view.parent(run)
        if parent is None or not is_flow(parent):  # a run may be kept longer than its parent
            return run.is_ended and not run.relations.undoes
        if not run.has_succeeded and is_absorbed(view, run, only_by_races=True):
            return True
        run = parent
    return False


def is_absorbed(view: View, child: Subject, *, only_by_races: bool = False) -> bool:
    """Say whether each chain of a member's dependents reaches a race that was won, or a member that took failures."""
    failed, seen = [child], set[ExecutionId]()
    for each in failed:
        if not 0 < each.relations.dependents <= DEPENDENTS_MAX:
            return False
        dependents = view.ids(each, DocumentKind.DEPENDENT, 0, each.relations.dependents)
        dependents = [one for one in dependents if one not in seen]
        seen.update(dependents)
        if len(seen) > DEPENDENTS_MAX:
            return False
        view.look(dependents)
        for other in map(view.get, dependents):
            if other is None:
                return False
            relations = other.relations
            if 0 < relations.need <= relations.succeeded or (
                relations.takes_failures and other.has_succeeded and not only_by_races
            ):
                continue
            if not other.is_ended or other.has_succeeded:
                return False
            failed.append(other)
    return True
