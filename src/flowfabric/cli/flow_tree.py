"""A workflow and all that is part of it, as far as it was read: kept up to date by changes, and shown in groups.

Nothing is read again for a change. Workflows have up to 10,000 members, so many of one kind are shown as one group,
and its failed members are listed singly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.client.failure_cause import name_of
from flowfabric.contract import limits
from flowfabric.contract.change import Change
from flowfabric.contract.edge import EdgeList
from flowfabric.contract.errors import ExecutionNotFound, FlowNotFound
from flowfabric.contract.execution import ExecutionDescribe, ExecutionInfo
from flowfabric.contract.flow import FlowDescribe, FlowListMembers, FlowSnapshot, MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import FLOW_LANE, FlowState
from flowfabric.contract.states import TERMINAL_STATES, PublicState

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

GROUPED_FROM: Final = 5
"""This many members of one task form a group, ..."""
TOGETHER_MAX: Final = 12
"""... if there are more parts than this beside each other."""
SHOWN_MAX: Final = 5
"""Of a group, so many that did not succeed are shown by themselves."""
ROWS_MAX: Final = 40
"""Rows under one parent."""
OPENED_MAX: Final = 100
"""How many nested workflows and calling members are read."""
EXPLAINED_MAX: Final = 5
ENDED_BADLY: Final = (PublicState.FAILED, PublicState.EXPIRED)


class Row(msgspec.Struct, frozen=True):
    """One line of a tree: a member, or several of one kind."""

    is_last: tuple[bool, ...]
    """Whether it, and each row it is below, is the last one of its parent."""
    members: tuple[MemberInfo, ...]
    label: str
    is_rest: bool = False
    """It stands for what there was no room for."""


class Members:
    """The members of a run, by parent, in the order in which they were added."""

    def __init__(self, root: ExecutionId) -> None:
        self.root: ExecutionId = root
        self.members: dict[ExecutionId, MemberInfo] = {}
        self.within: dict[ExecutionId, list[ExecutionId]] = {root: []}
        """Members by parent, for the parents that were read."""
        self.reasons: dict[tuple[str, str], str] = {}
        """Why eligible members do not run, by task and queue; `explain` fills it."""

    # Reading ------------------------------------------------------------------------------------------------------

    async def read_all(self, client: Client) -> None:
        """Read the members, at every depth."""
        left = [self.root]
        for parent in left:
            left += await self.read_on(client, parent)

    async def read_on(self, client: Client, parent: ExecutionId) -> list[ExecutionId]:
        """Read a parent's new members; return the members whose own members are to be read."""
        known = self.within.setdefault(parent, [])
        opened: list[ExecutionId] = []
        query = FlowListMembers(flow_id=parent, cursor=str(len(known)), limit=limits.FLOW_PAGE_MAX)
        async for page in pages(client.stores.flow.list_members, query):
            for member in page.members:
                self.members[member.execution.execution_id] = member
                known.append(member.execution.execution_id)
                if member.child_count and len(self.within) + len(opened) <= OPENED_MAX:
                    opened.append(member.execution.execution_id)
        return opened

    async def explain(self, client: Client) -> None:
        """Find out why eligible members do not run: one of each task and queue stands for the others."""
        waiting = {
            (member.execution.kind, member.execution.lane): member.execution.execution_id
            for member in self.members.values()
            if member.execution.public_state is PublicState.WAITING
        }
        for group, execution_id in list(waiting.items())[:EXPLAINED_MAX]:
            with suppress(ExecutionNotFound):
                found = await client.stores.execution.describe(ExecutionDescribe(execution_id=execution_id))
                if found.waiting is not None and found.waiting.reason != "workers_busy":
                    self.reasons[group] = found.waiting.message

    async def read_edges(self, client: Client) -> None:
        """Read the upstreams that lists leave out when there are many."""
        for execution_id, member in list(self.members.items()):
            found = list(member.upstreams)
            if len(found) >= member.upstream_count:
                continue
            parent = ExecutionId(member.execution.flow_id or self.root)
            query = EdgeList(
                flow_id=parent, member_id=execution_id, cursor=str(len(found)), limit=limits.FLOW_PAGE_MAX
            )
            async for page in pages(client.stores.edge.list, query):
                found += [edge.upstream_execution_id for edge in page.edges]
            self.members[execution_id] = msgspec.structs.replace(member, upstreams=tuple(found))

    # Looking ------------------------------------------------------------------------------------------------------

    def of(self, parent: ExecutionId) -> list[MemberInfo]:
        """Return the parts of a workflow or member that were read."""
        return [self.members[each] for each in self.within.get(parent, ())]

    @property
    def is_live(self) -> bool:
        """Whether something in it has not ended."""
        return any(member.execution.public_state not in TERMINAL_STATES for member in self.members.values())

    def rows(self, *, everything: bool = False) -> Iterator[Row]:
        """Yield what is shown, from top to bottom."""
        yield from self._below(self.root, (), everything=everything)

    def _below(self, parent: ExecutionId, above: tuple[bool, ...], *, everything: bool) -> Iterator[Row]:
        found = [(each,) for each in self.of(parent)] if everything else group_by_task(self.of(parent))
        shown = found if everything else found[:ROWS_MAX]
        rest = tuple(member for group in found[len(shown) :] for member in group)
        for at, group in enumerate(shown):
            is_last = (*above, at == len(shown) - 1 and not rest)
            yield Row(is_last, tuple(group), label_of(group))
            if len(group) == 1:
                yield from self._below(group[0].execution.execution_id, is_last, everything=everything)
            else:
                yield from self._bad(group, is_last)
        if rest:
            yield Row((*above, True), rest, f"{len(rest):,} more", is_rest=True)

    def _bad(self, group: Sequence[MemberInfo], above: tuple[bool, ...]) -> Iterator[Row]:
        """Yield some members of a group that failed, with what is part of them."""
        bad = [member for member in group if member.execution.public_state in ENDED_BADLY]
        shown, rest = bad[:SHOWN_MAX], tuple(bad[SHOWN_MAX:])
        for at, member in enumerate(shown):
            is_last = (*above, at == len(shown) - 1 and not rest)
            yield Row(is_last, (member,), label_of((member,)))
            yield from self._below(member.execution.execution_id, is_last, everything=False)
        if rest:
            yield Row((*above, True), rest, f"{len(rest):,} more", is_rest=True)


class Tree(Members):
    """A workflow with all that is part of it."""

    def __init__(self, flow: FlowSnapshot) -> None:
        super().__init__(flow.flow_id)
        self.flow: FlowSnapshot = flow
        self.state: str = flow.flow_state.value
        self.has_ended: bool = flow.completed_at_ms is not None

    @classmethod
    async def read(cls, client: Client, flow_id: ExecutionId) -> Tree:
        """Read a workflow and its members, at every depth."""
        tree = cls(await client.stores.flow.describe(FlowDescribe(flow_id=flow_id)))
        await tree.read_all(client)
        return tree

    async def follow(self, client: Client, change: Change) -> bool:
        """Take a change in; say whether it is about this workflow or something in it."""
        execution = change.execution
        if execution is None:
            return False
        if execution.execution_id == self.flow.flow_id:
            self.has_ended = execution.public_state in TERMINAL_STATES
            self.state = execution.public_state.value if self.has_ended else FlowState.RUNNING.value
            return True
        member = self.members.get(execution.execution_id)
        if member is not None:
            self.members[execution.execution_id] = msgspec.structs.replace(member, execution=execution)
            if execution.public_state is PublicState.SUSPENDED and execution.execution_id not in self.within:
                await self._look_for_calls(client, execution.execution_id)
            return True
        parent = execution.flow_id
        if parent is None or (parent not in self.within and parent not in self.members):
            return False
        if parent in self.within or len(self.within) <= OPENED_MAX:
            left = [ExecutionId(parent)]
            for each in left:  # members added with it may have members, too
                left += await self.read_on(client, each)
        return True

    async def _look_for_calls(self, client: Client, member: ExecutionId) -> None:
        """A handler waits: perhaps for others that it has called."""
        if len(self.within) <= OPENED_MAX:
            with suppress(FlowNotFound):
                await self.read_on(client, member)


def label_of(group: Sequence[MemberInfo]) -> str:
    """Name a member, or a group by its kind."""
    first = group[0]
    if len(group) > 1:
        return f"{first.execution.kind} x {len(group):,}"
    return name_of(first)


def group_by_task(members: Sequence[MemberInfo]) -> list[tuple[MemberInfo, ...]]:
    """Put members together that are many of one kind; a group stands where its first one does."""
    if len(members) <= TOGETHER_MAX:
        return [(member,) for member in members]
    by_kind: dict[tuple[str, bool], list[MemberInfo]] = {}
    for member in members:
        by_kind.setdefault((member.execution.kind, member.is_flow), []).append(member)
    found: list[tuple[MemberInfo, ...]] = []
    for kind in by_kind.values():
        found += [tuple(kind)] if len(kind) >= GROUPED_FROM else [(member,) for member in kind]
    return found


def in_words(members: Sequence[MemberInfo]) -> str:
    """Count members by state."""
    counts = Counter(state_of(member.execution) for member in members)
    return ", ".join(f"{count:,} {state}" for state, count in counts.most_common())


def state_of(execution: ExecutionInfo) -> str:
    """Say what a run does: its public state, but a workflow that has begun runs."""
    if execution.public_state is not PublicState.WAITING_CHILDREN:
        return execution.public_state.value
    return "running" if execution.started_at_ms is not None and execution.lane == FLOW_LANE else "waiting"
