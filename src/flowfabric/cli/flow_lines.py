"""The tree of a workflow as lines of text: each member's state, its waits, and the cause of its failure."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final
from unicodedata import east_asian_width

from flowfabric.cli import output
from flowfabric.cli.flow_tree import ENDED_BADLY, Members, Row, in_words, label_of, state_of
from flowfabric.cli.identify import short
from flowfabric.client.failure_cause import name_of
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import TERMINAL_STATES, PublicState

if TYPE_CHECKING:
    from rich.text import Text


LABEL_MAX: Final = 40
"""Longer names are cut."""
WHY_MAX: Final = 160
NAMED_MAX: Final = 3
"""How many upstreams of a member are named."""
_GUIDES: Final = (("├─ ", "└─ ", "│  "), ("|- ", "`- ", "|  "))

Cells = tuple[str, str, str, str]
"""Guide and name, id, state, and what there is to say."""


def lines(tree: Members, now_ms: int, *, everything: bool = False) -> list[Cells]:
    """Return the lines of a tree, names padded to one width."""
    # While a tree is drawn live, something else stands for standard output.
    stream = getattr(sys.stdout, "rich_proxied_file", sys.stdout)
    guides = _GUIDES[not _has(stream.encoding, "├└│─")]
    losers = _losers(tree)
    found = [
        (_guide(row.is_last, guides), _line(row.label, LABEL_MAX), row)
        for row in tree.rows(everything=everything)
    ]
    width = max((_width(guide + label) for guide, label, _ in found), default=0)
    return [
        (f"{guide}{label}{' ' * (width - _width(guide + label))}", *_about(tree, row, losers, now_ms))
        for guide, label, row in found
    ]


def show(tree: Members, now_ms: int, *, everything: bool = False) -> None:
    """Write the tree: as text, or with colours to a terminal."""
    found = lines(tree, now_ms, everything=everything)
    if output.is_plain(sys.stdout):
        for cells in found:
            output.line("  ".join(filter(None, _pad(cells))).rstrip())
        return
    from rich.console import Console

    Console().print(colour_lines(found), soft_wrap=True, highlight=False)


def member_line(tree: Members, member: MemberInfo, now_ms: int) -> str:
    """Tell of one member."""
    name = _line(label_of((member,)), LABEL_MAX)
    note = _line("; ".join(why(tree, member, _losers(tree), now_ms)), WHY_MAX)
    return f"{short(member.execution.execution_id)}  {name}  {state_of(member.execution)}  {note}".rstrip()


def counts_text(counts: Mapping[str, int]) -> str:
    """Tell how many members do what, the most first, in the words that the tree has for it."""
    ordered = sorted(counts.items(), key=lambda each: (-each[1], each[0]))
    return ", ".join(f"{count:,} {'completed' if name == 'success' else name}" for name, count in ordered)


def colour_lines(found: Sequence[Cells]) -> Text:
    """Return lines with the colours of their states."""
    from rich.text import Text

    text = Text(no_wrap=True, overflow="ellipsis")
    for at, cells in enumerate(found):
        name, execution_id, state, more = _pad(cells)
        text.append("\n" if at else "").append(f"{name}  ")
        if execution_id:
            text.append(f"{execution_id}  ", "dim").append(f"{state}  ", output.STYLES.get(cells[2], ""))
        text.append(more)
    return text


def _pad(cells: Cells) -> Cells:
    """Put ids and states under each other; a group has neither."""
    name, execution_id, state, more = cells
    return name, execution_id, f"{state:<9}" if execution_id else "", more


def _has(encoding: str | None, characters: str) -> bool:
    try:
        characters.encode(encoding or "ascii")
    except (UnicodeEncodeError, LookupError):
        return False
    return True


def _width(text: str) -> int:
    """Return how many columns a text takes."""
    return sum(1 + (east_asian_width(character) in "WF") for character in text)


def _guide(is_last: Sequence[bool], guides: tuple[str, str, str]) -> str:
    branch, end, line = guides
    return "".join("   " if each else line for each in is_last[:-1]) + (end if is_last[-1] else branch)


def _line(text: str, most: int) -> str:
    """Put users' text into one line that steers no terminal."""
    text = output.printable(" ".join(text.split()))
    return text if len(text) <= most else f"{text[: most - 3]}..."


# Notes on members ---------------------------------------------------------------------------------------------------


def _about(tree: Members, row: Row, losers: dict[ExecutionId, str], now_ms: int) -> tuple[str, str, str]:
    member, *others = row.members
    if others or row.is_rest:
        return "", "", in_words(row.members)
    return (
        short(member.execution.execution_id),
        state_of(member.execution),
        _line("; ".join(why(tree, member, losers, now_ms)), WHY_MAX),
    )


def why(tree: Members, member: MemberInfo, losers: dict[ExecutionId, str], now_ms: int) -> Iterator[str]:
    """Say what a member waits for, what came of it, and why."""
    execution = member.execution
    state = execution.public_state
    if execution.failure is not None and state is not PublicState.COMPLETED:
        note = f"{execution.failure.category}: {execution.failure.message}"
        yield note if state in ENDED_BADLY else f"tried before: {note}"
    if state is PublicState.SKIPPED:
        yield _in_vain(tree, member)
    elif state is PublicState.CANCELLED and execution.execution_id in losers:
        yield f"not needed any more by {losers[execution.execution_id]}"
    elif state is PublicState.WAITING_CHILDREN and (waits := _waits_for(tree, member)):
        yield waits
    elif state is PublicState.WAITING and (reason := tree.reasons.get((execution.kind, execution.lane))):
        yield reason
    elif state is PublicState.DELAYED and execution.not_before_ms is not None:
        yield output.name_hold(execution.not_before_ms) or output.ago(execution.not_before_ms, now_ms)
    elif state not in TERMINAL_STATES and execution.progress is not None:
        yield output.progress_text(execution.progress)
    started_at_ms, ended_at_ms = execution.started_at_ms, execution.completed_at_ms
    has_run_once = not member.is_flow and not execution.replay_count
    if has_run_once and started_at_ms is not None and ended_at_ms is not None:
        yield f"took {output.duration(max(0, ended_at_ms - started_at_ms))}"
    parts = tree.within.get(execution.execution_id)
    if member.child_count and parts is None:
        yield f"has {member.child_count:,} part{'s' if member.child_count > 1 else ''}"


def _waits_for(tree: Members, member: MemberInfo) -> str:
    left = [
        each
        for each in member.upstreams
        if each not in tree.members or tree.members[each].execution.public_state is not PublicState.COMPLETED
    ]
    if not left:
        return ""
    wanted = f"{member.need} of " if member.need else ""
    return f"after {wanted}{_names(tree, left, len(left) + member.upstream_count - len(member.upstreams))}"


def _in_vain(tree: Members, member: MemberInfo) -> str:
    """Say what a member was skipped for."""
    bad = [
        each
        for each in member.upstreams
        if each in tree.members
        and tree.members[each].execution.public_state in TERMINAL_STATES - {PublicState.COMPLETED}
    ]
    return (
        f"{_names(tree, bad, len(bad))} did not succeed"
        if bad
        else "the workflow that it belongs to did not go on"
    )


def _names(tree: Members, executions: Sequence[ExecutionId], count: int) -> str:
    named = [
        name_of(tree.members[each]) if each in tree.members else short(each)
        for each in executions[:NAMED_MAX]
    ]
    more = f" and {count - len(named):,} more" if count > len(named) else ""
    return f"{', '.join(named)}{more}"


def _losers(tree: Members) -> dict[ExecutionId, str]:
    """Name, for members that some race or quorum cancelled, the one that had enough."""
    return {
        upstream: member.name or short(member.execution.execution_id)
        for member in tree.members.values()
        if member.need
        and (member.group_state != "pending" or member.execution.public_state in TERMINAL_STATES)
        for upstream in member.upstreams
    }
