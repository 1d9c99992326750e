"""A member is not rerun while its result is in the input of a run that is under way.

Each start puts the input together anew. The dependent would get the new result beside its old steps and approvals.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import pack_uuid
from flowfabric.rules.due_between import has_started, is_flow, is_undo_due
from flowfabric.rules.view import Subject, View

DEPENDENTS_AT_ONCE: Final = 24


class Search(NamedTuple):
    """The position of a search through dependents, which may take several decisions."""

    sources: tuple[ExecutionId, ...]
    """The member, and the joins and workflows whose results change with it."""
    source: int = 0
    dependent: int = 0


def check_unused(view: View, search: Search) -> Search | None:
    """Search on, and leave room for the rerun; None at the end. Refuses: `execution_not_terminal`."""
    sources, at, start = search
    while at < len(sources):
        if not view.room(2 * DEPENDENTS_AT_ONCE):
            return Search(sources, at, start)
        source, stop = view.get(sources[at]), start + DEPENDENTS_AT_ONCE
        if source is not None:
            sources += tuple(each for each in _check(view, source, start, stop) if each not in sources)
        at, start = (at, stop) if source is not None and stop < source.relations.dependents else (at + 1, 0)
    return None


def _check(view: View, source: Subject, start: int, stop: int) -> list[ExecutionId]:
    """Check some dependents of a run; return further runs that show its result."""
    parent, uuid = view.parent(source), pack_uuid(source.id)
    showing = [parent.id] if parent is not None and is_flow(parent) and parent.is_ended else []
    dependents = view.ids(source, DocumentKind.DEPENDENT, start, min(stop, source.relations.dependents))
    view.look(dependents)
    for other in map(view.get, dependents):
        if other is None or (other.relations.winners and uuid not in other.relations.winners):
            continue
        if is_flow(other):
            if other.is_ended and other.relations.answer is None:
                showing.append(other.id)
        elif why := _describe_use(other):
            edges = view.upstreams(other, 0, other.relations.upstreams)
            if any(edge.into and edge.uuid == uuid for edge in edges):
                raise ExecutionNotTerminal(f"its result is in the input of {other.id}, which {why}")
    return showing


def _describe_use(task: Subject) -> str:
    """Say why a task needs its input to stay the same; empty if it does not."""
    # An undoing starts the task once more, with its input, also when a rerun waits for that undoing.
    if task.relations.undoing or (has_started(task) and is_undo_due(task)):
        return "is being undone: wait for that"
    return "is under way: wait for that run, or cancel it" if has_started(task) and not task.is_ended else ""
