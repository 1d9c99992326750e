"""Undoing what an execution did that has ended without success: what it has said is called then, and not before.

Until then nothing of it exists but a document. What is called is created first, as other calls are, and begins with the
decision that makes it a child; so a stop anywhere leaves this to be done again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.execution import Undoing
from flowfabric.contract.flow import FlowCall, FlowCalled
from flowfabric.contract.flow_graph import member_id
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.policies import without_limits
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import PublicState
from flowfabric.rules import fencing
from flowfabric.rules.calling import NewCall, calling
from flowfabric.rules.due_between import is_flow, is_undo_due
from flowfabric.rules.flow import adopt, write
from flowfabric.rules.planning import Part
from flowfabric.rules.settling import UNDO_KEY, judge, keep_if_counted, retain, settle
from flowfabric.rules.view import Subject, View

AGAIN_MS: Final = 10_000
"""How much later it is tried again when nothing could be created."""
_CALL: Final = msgspec.json.Decoder(FlowCall)
_ENCODE: Final = msgspec.json.encode


def call_later(view: View, command: FlowCall, child_id: ExecutionId) -> FlowCalled:
    """Note what is to be called if a running execution ends without success."""
    caller, waitpoint = calling(view, command)
    caller.record = fencing.note_write(caller.record, command.fence)
    # Earlier versions read the stored command, and refuse fields that they do not know.
    command = replace(command, fence=command.fence and replace(command.fence, write=0, after=""))
    _note(caller, command)
    below, above = caller, view.parent(caller)
    while above is not None and not (below.relations.outlives and above.has_succeeded):
        if not is_flow(above):
            _note(above, _as_its_own(above, command))
        below, above = above, view.parent(above)
    return FlowCalled(child_id=child_id, has_ended=False, waitpoint=waitpoint)


def _note(subject: Subject, command: FlowCall) -> None:
    """Note it also for a caller that has just failed: the run below may succeed before that end reaches it."""
    if subject.relations.undo_at_ms is None and not subject.relations.undoing:
        subject.relate(undo_at_ms=0)
        subject.store(UNDO_KEY, _ENCODE(command))


def _as_its_own(caller: Subject, command: FlowCall) -> FlowCall:
    """Return what an execution would have called itself: what it has called is undone with it."""
    definition = caller.definition
    member = replace(
        command.members[0],
        kind=definition.kind,
        lane=definition.lane,
        priority=caller.record.priority,
        tags={UNDOES_TAG: caller.id},
        policy=without_limits(definition.policy),
    )
    return replace(command, execution_id=caller.id, members=(member,))


def due(view: View) -> list[ExecutionId]:
    """Return those that have ended without success, and whose deeds are to be undone now."""
    found = (subject for subject in view.subjects if is_undo_due(subject))
    return [each.id for each in found if (each.relations.undo_at_ms or 0) <= view.now_ms]


def call_of(view: View, execution_id: ExecutionId) -> tuple[FlowCall, NewCall] | None:
    """Return the call that undoes an ended run; None when another process has made it."""
    ended = view.the(execution_id)
    document = view.document(ended, UNDO_KEY) if is_undo_due(ended) else None
    if document is None:
        return None
    command = _CALL.decode(document)
    return command, NewCall(ended.loaded, _undoer_id(ended, command), view.now_ms)


def _undoer_id(ended: Subject, command: FlowCall) -> ExecutionId:
    """Return the id of the run that undoes this end. Each try has another: runs created in vain stay as they are."""
    again = f" {ended.relations.undo_at_ms}" if ended.relations.undo_at_ms else ""
    return member_id(member_id(ended.id, f"{ended.record.run_started_at_ms}{again}"), command.name)


def begin(view: View, command: FlowCall, child_id: ExecutionId, parts: Sequence[Part]) -> None:
    """Let what undoes the deeds of an ended execution begin, once all of it is written but these parts."""
    ended = view.the(command.execution_id)
    known = view.get(child_id)
    if not is_undo_due(ended):
        return
    if known is not None and known.relations.parent is not None:
        # Either the run was rerun and has ended again since, or a task below has registered after this undoing.
        if child_id == _undoer_id(ended, command):
            ended.relate(undo_at_ms=None)
            keep_if_counted(view, ended)
        return
    write(view, parts, None)
    child = view.the(child_id)
    adopt(view, ended, child)
    child.relate(name=command.name, undoes=True)
    ended.relate(undo_at_ms=None, undoing=ended.relations.undoing + 1, was_undone=True)
    retain(view, ended)  # that may not have had its turn, as there were many children to stop
    judge(view, child)
    settle(view, [child.id])


def postpone(view: View, execution_id: ExecutionId) -> None:
    """Try again after a while to undo what an execution did."""
    ended = view.the(execution_id)
    if is_undo_due(ended):
        ended.relate(undo_at_ms=view.now_ms + AGAIN_MS)


def describe(view: View, subject: Subject) -> Undoing | None:
    """Say how far it is undone what an execution did; None when there is nothing to undo."""
    if is_undo_due(subject):
        return Undoing(public_state=PublicState.WAITING)
    children = subject.relations.children
    if not subject.is_ended or subject.has_succeeded or not children:
        return None
    (last,) = view.ids(subject, DocumentKind.CHILD, children - 1, children)
    child = view.get(last)
    if child is None or not child.relations.undoes or child.record.state.public_state is PublicState.SKIPPED:
        return None
    record = child.record
    return Undoing(execution_id=last, public_state=record.state.public_state, failure=record.failure)
