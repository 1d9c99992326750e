"""Failures that a workflow has gone on without. Its rerun leaves those members alone."""

from __future__ import annotations

from typing import Final

from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.ids import ExecutionId
from flowfabric.rules.view import Subject, View

DEPENDENTS_MAX: Final = 8
"""A failed member with more dependents, direct or not, is rerun with its workflow, whether they need it or not."""


def is_absorbed(view: View, child: Subject) -> bool:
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
                relations.takes_failures and other.has_succeeded
            ):
                continue
            if not other.is_ended or other.has_succeeded:
                return False
            failed.append(other)
    return True
