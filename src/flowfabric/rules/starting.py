"""When a workflow lets a member start whose dependencies have decided. A member that it holds is visited later.

Members that take failures need care. Their dependencies may be cancelled before the workflow begins. And a rerun takes
former failures back one after the other, so the count of such a member is stale for a while. The workflow then visits
its members until none has an end to take back, and once more to release them.
"""

from __future__ import annotations

from flowfabric.rules.due_between import halts, is_flow, is_halted
from flowfabric.rules.view import Subject


def admit(parent: Subject, member: Subject) -> bool:
    """Say whether a member may start now; otherwise have its workflow come back to it."""
    if is_halted(parent) or not is_flow(parent):
        return not halts(parent, member)
    flow, own = parent.relations, member.relations
    if not flow.has_begun:
        if flow.to_visit <= own.number:  # the first visit is planned for members without dependencies
            parent.relate(to_visit=own.number + 1)
        return False
    return not note_if_stale(parent, member)


def note_if_stale(parent: Subject, member: Subject) -> bool:
    """Say whether a member may count failures from before its workflow's rerun, and note that for further visits."""
    flow, own = parent.relations, member.relations
    is_reopening = flow.has_begun and flow.reopens and flow.visited < flow.to_visit
    if own.takes_failures and own.failed and not member.is_ended and (is_reopening or flow.stale_ends):
        parent.relate(stale_ends=flow.stale_ends or "found")
        return True
    return False


def plan_next_visit(parent: Subject) -> None:
    """Begin another visit when one is over and members are held."""
    flow = parent.relations
    if flow.stale_ends and flow.visited >= flow.to_visit and not is_halted(parent):
        parent.relate(visited=0, reopens=False, stale_ends="searching" if flow.stale_ends == "found" else "")
