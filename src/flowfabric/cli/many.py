"""Changing all runs that match a filter: the common part of `cancel`, `rerun` and `priority`.

One page at a time: the remaining runs still match, so the same command goes on after an interruption.
"""

from __future__ import annotations

import sys
from collections import Counter
from typing import Annotated, Any, Literal

import msgspec
import typer

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.listing import public_state, read_since
from flowfabric.cli.options import option
from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionChangeMany
from flowfabric.contract.paging import pages

States = Annotated[list[str] | None, option("--state STATE", "All in this state; may be repeated.")]
Lane = Annotated[str | None, option("--queue NAME", "All of this queue.")]
Kind = Annotated[str | None, option("--task NAME", "All of this task.")]
Tag = Annotated[str | None, option("--tag KEY[=VALUE]", "All with this tag.")]
Category = Annotated[str | None, option("--category NAME", "All whose latest failure has this category.")]
DryRun = Annotated[bool, option("--dry-run", "Only count what matches.")]
Yes = Annotated[bool, option("--yes -y", "Do not ask.")]

Since = Annotated[str | None, option("--since TIME", "All created since then: 1h ago, or 2026-01-31T06:00.")]
_FILTERS = ("lane", "kind", "tag", "category")
_VERBS = {"cancel": "cancel", "replay": "rerun", "change_priority": "change the priority of"}


async def change(
    session: Session,
    action: Literal["cancel", "replay", "change_priority"],
    *,
    states: list[str] | None,
    since: str | None,
    dry_run: bool,
    yes: bool,
    **fields: Any,
) -> None:
    """Count the matching runs, ask at a terminal, then change them page by page."""
    if not states and since is None and not any(fields.get(name) for name in _FILTERS):
        verb = session.command.rpartition(" ")[2]
        value = f" {fields['priority']}" if "priority" in fields else ""
        raise Misuse(
            "which run?",
            next=f"name it: flowfabric {verb}{value} ID; or filter, by --state, --queue, --task, --tag or --since",
        )
    command = ExecutionChangeMany(
        action=action,
        states=tuple(map(public_state, states or ())),
        actor="cli",
        created_from_ms=await read_since(session, since),
        limit=limits.PAGE_MAX,
        **fields,
    )
    command.check()
    if dry_run or (not yes and sys.stdin.isatty()):
        matched = await _count(session, command)
        if dry_run or not matched:
            session.show_line({"matched": matched}, f"{matched:,} runs match")
            return
        if not typer.confirm(f"{_VERBS[action]} {matched:,} runs?"):
            output.note("nothing was changed")
            return
    changed, refused = await _change_all(session, command)
    text = f"{changed:,} runs changed"
    text += "".join(f"; {count:,} refused ({code})" for code, count in refused.items())
    session.show_line({"changed": changed, "refused": refused}, text)


async def _count(session: Session, command: ExecutionChangeMany) -> int:
    client = await session.client()
    preview = msgspec.structs.replace(command, preview=True)
    return sum([page.matched async for page in pages(client.stores.execution.change_many, preview)])


async def _change_all(session: Session, command: ExecutionChangeMany) -> tuple[int, dict[str, int]]:
    client = await session.client()
    changed = 0
    refused: Counter[str] = Counter()
    async for page in pages(client.stores.execution.change_many, command):
        changed += page.changed
        refused.update(page.refused)
        if page.next_cursor is not None and not session.as_json:
            output.status(f"{changed:,} changed")
    return changed, dict(refused)
