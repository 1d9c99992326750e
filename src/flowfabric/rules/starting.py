"""Holding a run for others, and releasing it once they have decided. A workflow visits a member that it holds later.

Members that take failures need care. Their dependencies may be cancelled before the workflow begins. And a rerun takes
former failures back one after the other, so the count of such a member is stale for a while. The workflow then visits
its members until none has an end to take back, and once more to release them.
"""

from __future__ import annotations

from flowfabric.contract.creating import deadline_ms
from flowfabric.contract.states import BLOCKED, DELAYED, ELIGIBLE, WAITING_CHILDREN, BlockingReason
from flowfabric.rules.due_between import halts, is_flow, is_halted
from flowfabric.rules.view import Subject, View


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


def release(view: View, subject: Subject) -> None:
    """Let it start."""
    now_ms = view.now_ms
    # Until now, the deadline of a whole workflow or call was the one for writing it.
    parent = view.parent(subject)
    deadline = subject.record.deadline_at_ms if parent is not None and is_flow(parent) else None
    if deadline in (None, subject.definition.deadline_at_ms):  # else an operator has set it
        deadline = deadline_ms(subject.definition.policy, deadline, now_ms)
    subject.set(run_started_at_ms=max(now_ms, subject.record.run_started_at_ms), deadline_at_ms=deadline)
    if is_flow(subject):
        subject.relate(has_begun=True, rests_since_ms=now_ms, visited=0)
        subject.set(started_at_ms=now_ms)
        return
    not_before_ms = subject.relations.not_before_ms
    attempt_state = subject.record.state.attempt_state
    if (reason := subject.relations.blocked_by) is not None:
        subject.set(state=BLOCKED[reason, attempt_state], not_before_ms=None)
        subject.relate(blocked_by=None)
    elif not_before_ms is not None and not_before_ms > now_ms:
        subject.set(
            state=DELAYED[BlockingReason.WAITING_FOR_DELAY, attempt_state], not_before_ms=not_before_ms
        )
    else:
        subject.set(state=ELIGIBLE[attempt_state], not_before_ms=None)


def hold(subject: Subject) -> None:
    """Have it wait for others, as if it had not been released; its policy's deadline counts from its release."""
    deadline, definition = subject.record.deadline_at_ms, subject.definition
    is_fixed = deadline == definition.deadline_at_ms or deadline_ms(definition.policy, None, 0) is None
    subject.set(
        state=WAITING_CHILDREN[subject.record.state.attempt_state],
        not_before_ms=None,
        grant=None,
        deadline_at_ms=deadline if is_fixed else None,
    )
