"""Invariants of workflows: members and parents agree, parents count their members, each edge resolves once.

Pure checks of what is stored beside a parent and all its members. They hold after every commit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from flowfabric.backends.invariants import Problem
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import ACTIVE, WAITING, EdgeGroupState, Relations, pack_uuid
from flowfabric.contract.states import TerminalOutcome

_MEMBERS: Final = "S15 members are counted"
_EDGES: Final = "S15 edges resolve once"
_WINNERS: Final = "S16 winners stay"
_SUCCESS: Final = TerminalOutcome.SUCCESS.value


class Kin(msgspec.Struct, frozen=True, kw_only=True):
    """An execution, as far as others are concerned."""

    execution_id: ExecutionId
    relations: Relations
    is_flow: bool
    outcome: TerminalOutcome
    upstreams: tuple[ExecutionId, ...] = ()
    dependents: tuple[ExecutionId, ...] = ()
    is_linked: bool = False
    """Some of its edges came by themselves, perhaps after it had started."""
    is_replayed: bool = False
    """It had ended before: retention may have removed some of its members."""

    @property
    def is_ended(self) -> bool:
        """Whether it has ended."""
        return self.outcome is not TerminalOutcome.NONE


Found = tuple[ExecutionId, Problem]
"""A problem and the run that has it."""


def check_family(
    parent: Kin, listed: Sequence[ExecutionId], members: Mapping[ExecutionId, Kin]
) -> Iterator[Found]:
    """Yield what is wrong between a parent, the members it lists, and those of them that are there."""
    relations = parent.relations
    here = parent.execution_id
    if len(set(listed)) != relations.children:
        yield here, (_MEMBERS, f"it lists {len(set(listed))} members and counts {relations.children}")
        return
    gone = len(listed) - len(members)
    if gone:
        # Members stay until what they are part of has ended; and one is listed before it is created.
        may_be = parent.is_ended or parent.is_replayed
        if not may_be and (relations.has_begun or not parent.is_flow):
            yield here, (_MEMBERS, f"{gone} of its members are gone, and it has not ended")
        return
    written = [member for member in members.values() if member.relations.parent is not None]
    for member in written:
        if member.relations.parent != here:
            yield (
                member.execution_id,
                (_MEMBERS, f"{here} lists it, and it is part of {member.relations.parent}"),
            )
    yield from ((here, problem) for problem in _check_counts(parent, written, len(members) - len(written)))
    # A flow that was cancelled before it was written whole has some ends of edges.
    if len(written) == len(members) and (relations.has_begun or not parent.is_flow):
        yield from _check_edges(members)
    for member in written:
        yield from ((member.execution_id, problem) for problem in _check_group(member))


def _check_counts(parent: Kin, written: Sequence[Kin], unwritten: int) -> Iterator[Problem]:
    relations = parent.relations
    counted = Counter(member.relations.counted for member in written)
    counted[WAITING] += unwritten
    if dict(+counted) != relations.counts:
        yield (
            _MEMBERS,
            f"it counts {_format_counts(relations.counts)}, its members are {_format_counts(+counted)}",
        )
    blamed = sum(
        not member.relations.dependents and member.relations.counted not in ("", WAITING, ACTIVE, _SUCCESS)
        for member in written
    )
    if blamed != relations.blame:
        yield _MEMBERS, f"it counts {relations.blame} that it fails for, there are {blamed}"
    if not parent.is_flow or parent.outcome not in (TerminalOutcome.SUCCESS, TerminalOutcome.FAILED):
        return
    live = sum(not member.is_ended for member in written)
    if live:
        yield _MEMBERS, f"it has ended, and {live} of its members have not"
    if (parent.outcome is TerminalOutcome.SUCCESS) != (not blamed):
        yield _MEMBERS, f"it ended as {parent.outcome.value}, with {blamed} members that it fails for"


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"


def _check_edges(members: Mapping[ExecutionId, Kin]) -> Iterator[Found]:
    """Compare what upstreams have told with what their dependents count."""
    told: dict[ExecutionId, Counter[bool]] = {each: Counter() for each in members}
    leads: set[tuple[ExecutionId, ExecutionId]] = set()
    for member in members.values():
        relations = member.relations
        if len(member.dependents) != relations.dependents or relations.told > relations.dependents:
            yield (
                member.execution_id,
                (
                    _EDGES,
                    f"{relations.told} of {relations.dependents} dependents told, {len(member.dependents)} listed",
                ),
            )
        for dependent in member.dependents[: relations.told]:
            if dependent in told:
                told[dependent][relations.told_success] += 1
        leads.update((member.execution_id, dependent) for dependent in member.dependents)
    for member in members.values():
        relations, counted = member.relations, told[member.execution_id]
        if (relations.succeeded, relations.failed) != (counted[True], counted[False]):
            said = (
                f"it counts {relations.succeeded} upstreams as succeeded and {relations.failed} as not, "
                f"was told of {counted[True]} and {counted[False]}"
            )
            yield member.execution_id, (_EDGES, said)
        waits = {(upstream, member.execution_id) for upstream in member.upstreams}
        if len(member.upstreams) != relations.upstreams or not waits <= leads:
            said = f"it has {relations.upstreams} edges, of which {len(waits & leads)} have both ends"
            yield member.execution_id, (_EDGES, said)
        leads -= waits
    for upstream, dependent in sorted(leads)[:1]:
        yield upstream, (_EDGES, f"an edge leads from it to {dependent}, which knows nothing of it")


def _check_group(member: Kin) -> Iterator[Problem]:
    relations = member.relations
    winners = relations.winners
    is_decided = relations.group is EdgeGroupState.SATISFIED and relations.upstreams > 0
    wanted = relations.need if is_decided else 0
    if len(set(winners)) != len(winners) or (len(winners) != wanted and (winners or not member.is_linked)):
        yield _WINNERS, f"it has {len(set(winners))} winners, and needs {wanted}"
    if not set(winners) <= set(map(pack_uuid, member.upstreams)):
        yield _WINNERS, "it does not depend on a winner"
