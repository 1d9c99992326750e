"""Rules of calls: a running task starts other runs, and finds them again at its next start."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.errors import (
    ExecutionNotFound,
    FlowAlreadyTerminal,
    IdempotencyConflict,
    LeaseRevoked,
    Refused,
)
from flowfabric.contract.flow import FlowCall, FlowCalled
from flowfabric.contract.flow_graph import call_id, digest_of, member_id, namings
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import ACTIVE, RELATIONS_KEY, WAITING, decode, end_key
from flowfabric.contract.states import TerminalOutcome
from flowfabric.rules import fencing
from flowfabric.rules.decision import Loaded
from flowfabric.rules.due_between import is_flow, is_halted
from flowfabric.rules.flow import SET_ASIDE, adopt, revive, write
from flowfabric.rules.planning import Part
from flowfabric.rules.settling import cancel, judge, reopen, settle
from flowfabric.rules.view import EarlyDecision, Subject, View


class NewCall(NamedTuple):
    """A call whose run has yet to be created."""

    caller: Loaded
    child_id: ExecutionId
    now_ms: int


def look_up(view: View, command: FlowCall) -> FlowCalled | NewCall:
    """Answer a call that was made before; else return the id under which to create its run."""
    caller = view.the(command.execution_id)
    refused = fencing.guard_journal(caller.found, command.fence)
    if refused is not None:
        raise EarlyDecision(refused)
    known = child_id_of(command, caller.loaded)
    is_resumed = caller.record.lease_epoch > 1
    is_old = view.now_ms >= caller.definition.created_at_ms + limits.FLOW_WRITTEN_WITHIN_MS
    may_be_half_written = len(command.members) > 1 and (is_resumed or is_old)
    if ((is_resumed and caller.relations.children) or may_be_half_written) and not command.undoes:
        known = recall(view, command, known)
    return known if isinstance(known, FlowCalled) else NewCall(caller.loaded, known, view.now_ms)


def make_way(view: View, command: FlowCall, taken: ExecutionId, refusal: Refused) -> FlowCalled | NewCall:
    """Look up a call again whose id is taken by an earlier try, with other arguments or with cancelled runs.

    As for any call, a cancel holds until the caller's next attempt.
    """
    caller, _ = calling(view, command)
    left, attempt = view.get(taken), caller.record.attempt
    if left is None or attempt is None:
        raise refusal
    if isinstance(refusal, FlowAlreadyTerminal) and left.definition.created_at_ms >= attempt.started_at_ms:
        raise FlowAlreadyTerminal("the call was cancelled before it began: a retry or rerun makes it anew")
    if left.relations.parent is None:
        _set_aside(view, caller, left, command.name)
    known = recall(view, command, taken)
    return known if isinstance(known, FlowCalled) else NewCall(caller.loaded, known, view.now_ms)


def calling(view: View, command: FlowCall) -> tuple[Subject, str]:
    """Return the caller, and the waitpoint that is signalled at the end of the call."""
    caller = view.the(command.execution_id)
    refused = fencing.guard_journal(caller.loaded, command.fence)
    if refused is not None:
        raise EarlyDecision(refused)
    if caller.record.is_last_lease and not command.undoes:
        raise LeaseRevoked(reason="what it is part of was cancelled")
    attempt = caller.record.attempt
    assert attempt is not None, "it is leased"
    return caller, end_key(command.name, attempt.attempt_index)


def call(view: View, command: FlowCall, child_id: ExecutionId, parts: Sequence[Part]) -> FlowCalled:
    """Start the called run, once all of it is written but these parts."""
    caller, waitpoint = calling(view, command)
    child = view.get(child_id)
    if child is None:
        raise ExecutionNotFound(execution_id=child_id)
    revive(view, child)
    if child.relations.asked == SET_ASIDE or _has_broken_off(command, child):
        raise IdempotencyConflict(execution_id=child_id)
    write(view, parts, None)
    if child.relations.parent is not None:
        return _called_before(view, command, waitpoint, child)
    adopt(view, caller, child)
    digest = child.relations.asked or digest_of(command.members)
    child.relate(name=command.name, wakes=waitpoint, outlives=command.outlives, asked=digest)
    if child.is_ended:  # it was abandoned, and its caller is rerun
        settle(view, [child.id])
        reopen(view, child, is_deep=is_flow(child))
    judge(view, child)
    return _settle_and_reply(view, command, waitpoint, child)


def child_id_of(command: FlowCall, caller: Loaded) -> ExecutionId:
    """Return the id of the called run, from the caller with its relations.

    A later attempt finds the calls of the one before it, and so does a replay that goes on where a run has failed.
    """
    since_ms = decode(caller.documents.get(RELATIONS_KEY)).calls_since_ms or caller.record.run_started_at_ms
    return call_id(command.execution_id, since_ms, command.name, command.undone_at_ms)


def recall(view: View, command: FlowCall, child_id: ExecutionId) -> FlowCalled | ExecutionId:
    """Answer a call that was made before; else return the id under which to create it.

    A call that has failed with other arguments, or that retention has removed, is made anew under the next id.
    """
    caller, waitpoint = calling(view, command)
    former: list[Subject] = []
    while (child := view.get(child_id)) is not None:
        if _has_broken_off(command, child):
            _set_aside(view, caller, child, command.name)
        if child.relations.parent is None:
            break
        if child.relations.wakes == waitpoint:
            return _called_before(view, command, waitpoint, child)
        former.append(child)
        child_id = _next_id(child_id)
    # Only a failure is replaced. An operator may have rerun it since, so the last one counts.
    is_replaced = not former or (former[-1].is_ended and not former[-1].has_succeeded)
    same = next((each for each in former if not _is_changed(command, each)), None)
    if same is not None or not is_replaced:
        return _called_before(view, command, waitpoint, same or former[-1])
    relations = caller.relations
    may_be_removed = child is None and relations.calls_since_ms
    if may_be_removed and child_id in view.ids(
        caller, DocumentKind.CHILD, relations.former_children, relations.children
    ):
        return recall(view, command, _next_id(child_id))
    return child_id


def _has_broken_off(command: FlowCall, child: Subject) -> bool:
    """Say whether a call of several runs was written in part, and cannot be completed: its members may lack edges."""
    if child.relations.parent is not None or not is_flow(child):
        return False
    has_expired = child.record.state.terminal_outcome is TerminalOutcome.EXPIRED
    known = child.relations.asked
    return has_expired or (bool(known) and known != digest_of(command.members))


def _set_aside(view: View, caller: Subject, child: Subject, name: str) -> None:
    """Keep it as a call that has failed with other arguments, so that each start of the caller takes the next id."""
    adopt(view, caller, child)
    child.relate(name=f"{name} (broke off)", asked=SET_ASIDE)
    if not child.is_ended:
        cancel(view, child, reason="its call broke off, and was made anew")
    settle(view, [child.id])


def _next_id(child_id: ExecutionId) -> ExecutionId:
    return member_id(child_id, "with other arguments")


def abandon(view: View, caller_id: ExecutionId, parts: Sequence[Part]) -> None:
    """Cancel a new run whose caller has ended before it could begin. It is written whole, for a rerun of the caller."""
    caller, child = view.get(caller_id), view.get(parts[0].execution_id)
    if child is None or child.relations.parent is not None or child.is_ended:
        return
    if caller is None or is_halted(caller):
        write(view, parts, None)
        child.set(eligible_since_ms=limits.LET_IN_UNTIL_MS)  # still held, so it cannot be rerun alone
        cancel(view, child, reason="what had called it has ended")
        settle(view, [child.id])


def _called_before(view: View, command: FlowCall, waitpoint: str, child: Subject) -> FlowCalled:
    """A later attempt reruns a call that has not succeeded; the same one only looks."""
    if child.relations.wakes != waitpoint:
        if child.is_ended and not child.has_succeeded:
            reopen(view, child, is_deep=is_flow(child))
        child.relate(wakes=waitpoint)
    return _settle_and_reply(view, command, waitpoint, child)


def _is_changed(command: FlowCall, child: Subject) -> bool:
    known = child.relations.asked
    digests = chain(command.former_digests, map(digest_of, namings(command.members, command.formerly)))
    return bool(known) and known not in digests


def _settle_and_reply(view: View, command: FlowCall, waitpoint: str, child: Subject) -> FlowCalled:
    settle(view, [child.id])
    caller = view.the(command.execution_id)
    caller.record = fencing.note_write(caller.record, command.fence)
    return FlowCalled(
        child_id=child.id,
        has_ended=child.relations.counted not in (WAITING, ACTIVE),
        waitpoint=waitpoint,
        is_changed=_is_changed(command, child),
    )
