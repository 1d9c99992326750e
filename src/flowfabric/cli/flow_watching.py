"""`flowfabric workflow watch`: a tree that changes as the workflow does.

The workflow is read once. From then on changes keep the tree up to date, and it is drawn a few times a second at most.
Where lines stay, as in a log, there is one for each member that ended, or for large workflows one with their numbers.
"""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final

from flowfabric.cli import output
from flowfabric.cli.awaiting import finish
from flowfabric.cli.command import Session
from flowfabric.cli.flow_lines import colour_lines, lines, member_line, show
from flowfabric.cli.flow_tree import Tree, in_words
from flowfabric.cli.identify import short
from flowfabric.client.changes import Changes
from flowfabric.client.durations import milliseconds
from flowfabric.client.errors import ResultTimeout, RunEnded
from flowfabric.contract import limits
from flowfabric.contract.change import Change, ChangeRead
from flowfabric.contract.flow import FlowDescribe
from flowfabric.contract.ids import ExecutionId, Namespace
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.deadlines import within

if TYPE_CHECKING:
    from rich.text import Text

    from flowfabric.client.facade import Client

DRAWN_A_SECOND: Final = 4
MEMBERS_LISTED_MAX: Final = 50
"""For larger workflows a log gets only counts and failed members."""
NUMBERS_EVERY_S: Final = 5.0
LAST_ONES_S: Final = 1.0
"""When a workflow ends early, its members follow it; so long they are waited for."""


async def watch_flow(
    session: Session, client: Client, flow_id: ExecutionId, timeout: str | None, *, quiet: bool = True
) -> int:
    """Show a workflow until it ends, and return the exit status; without `quiet` its result follows."""
    limit_s = None if timeout is None else milliseconds(timeout, "--timeout") / 1_000
    try:
        async with within(limit_s):
            await _watch(session, client, flow_id)
    except TimeoutError as error:
        raise ResultTimeout(f"it has not ended within {timeout}", execution_id=flow_id) from error
    return await finish_flow(session, client, flow_id, None, quiet=quiet)


async def finish_flow(
    session: Session, client: Client, flow_id: ExecutionId, timeout: str | None, *, quiet: bool = False
) -> int:
    """Wait for the end of a workflow and show it, as `finish` does; what helps is in the tree."""
    try:
        return await finish(session, client, flow_id, timeout, quiet=quiet)
    except RunEnded as error:
        name = short(flow_id)
        error.details["next"] = (
            f"`flowfabric workflow describe {name}` shows what failed, `flowfabric workflow rerun {name}` goes on"
        )
        raise


async def _watch(session: Session, client: Client, flow_id: ExecutionId) -> None:
    following = _TreeChanges(
        client, (await client.stores.flow.describe(FlowDescribe(flow_id=flow_id))).namespace
    )
    # Before all of the flow is read, so that no change falls in between.
    await following.begin(flow_id)
    shown = _Display(session, await Tree.read(client, flow_id))

    async def follow() -> None:
        change = await following.next(shown.tree)
        if following.missed:
            shown.tree = await Tree.read(client, flow_id)
        if await shown.tree.follow(client, change):
            shown.write_change(change, following.cursor)

    with shown.live():
        shown.begin()
        while not shown.tree.has_ended:
            await follow()
        with suppress(TimeoutError):
            async with within(LAST_ONES_S):
                while shown.tree.is_live:
                    await follow()


class _TreeChanges:
    """The changes of a tree: of its workflows alone while they are few, else of all that is in the namespace."""

    def __init__(self, client: Client, namespace: Namespace) -> None:
        self._client: Client = client
        self._namespace: Namespace = namespace
        self._flows: frozenset[ExecutionId] = frozenset()
        self._changes: Changes = Changes(client.stores, ChangeRead())
        self.missed: bool = False
        """Some changes before the last one are gone."""

    @property
    def cursor(self) -> str | None:
        """Where `flowfabric watch --after` goes on."""
        return self._changes.cursor

    async def begin(self, flow_id: ExecutionId) -> None:
        """Follow from now on."""
        await self._follow(frozenset((flow_id,)), None)

    async def next(self, tree: Tree) -> Change:
        """Wait for the next change of what a tree knows."""
        if self._flows != tree.within.keys():
            await self._follow(frozenset(tree.within), self._changes.cursor)
        change = await anext(self._changes)
        self.missed, self._changes.missed = self._changes.missed, False
        return change

    async def _follow(self, flows: frozenset[ExecutionId], after: str | None) -> None:
        self._flows = flows
        query = ChangeRead(
            namespace=self._namespace,
            flow_ids=tuple(flows) if len(flows) <= limits.CHANGE_FLOWS_MAX else (),
            after=after,
            limit=limits.PAGE_MAX,
        )
        self._changes = await Changes(self._client.stores, query).begin()


class _Display:
    """The display of a tree: live on a terminal, otherwise as lines."""

    def __init__(self, session: Session, tree: Tree) -> None:
        self.tree: Tree = tree
        self._as_json: bool = session.as_json
        self._is_live: bool = not session.as_json and not output.is_plain(sys.stdout)
        self._numbers_at: float = time.monotonic()
        self._ended: dict[ExecutionId, int | None] = {}
        """When members ended of which that was written: changes may follow an end."""

    def live(self) -> Any:
        """Draw the tree while the block runs, and leave its last state there; nothing where lines stay."""
        if not self._is_live:
            return nullcontext()
        from rich.live import Live

        return Live(get_renderable=self._draw, refresh_per_second=DRAWN_A_SECOND)

    def _draw(self) -> Text:
        tree = self.tree
        numbers = in_words(tree.of(tree.flow.flow_id))
        top = (tree.flow.flow_kind, short(tree.flow.flow_id), tree.state, numbers)
        return colour_lines([top, *lines(tree, time.time_ns() // 1_000_000)])

    def begin(self) -> None:
        """Write how it stands, where it is not drawn."""
        if not self._is_live and not self._as_json:
            output.line(f"{short(self.tree.flow.flow_id)}  {self.tree.flow.flow_kind}  {self.tree.state}")
            show(self.tree, time.time_ns() // 1_000_000)

    def write_change(self, change: Change, cursor: str | None) -> None:
        """Write what has changed, where it is not drawn."""
        if self._as_json:
            output.document({"cursor": cursor, "change": change})
            return
        tree = self.tree
        member = tree.members.get(change.execution_id)
        if self._is_live or member is None or member.execution.public_state not in TERMINAL_STATES:
            return
        ended_at_ms = member.execution.completed_at_ms
        if self._ended.get(change.execution_id, 0) == ended_at_ms:
            return
        self._ended[change.execution_id] = ended_at_ms
        is_large = len(tree.members) > MEMBERS_LISTED_MAX
        if not is_large or change.name in ("failed", "expired"):
            output.line(f"{output.instant(change.at_ms)}  {member_line(tree, member, change.at_ms)}")
        elif time.monotonic() >= self._numbers_at + NUMBERS_EVERY_S:
            self._numbers_at = time.monotonic()
            output.line(f"{output.instant(change.at_ms)}  {in_words(tree.of(tree.flow.flow_id))}")
