"""`flowfabric cancel`, `rerun` and `priority`: for runs that are named, or for all that match a filter."""

from __future__ import annotations

import sys
from collections import Counter
from typing import Annotated, Any, Literal

import msgspec
import typer

from flowfabric.cli import exits, output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import naming, resolve, short
from flowfabric.cli.listing import public_state, read_since
from flowfabric.cli.options import Yes, argument, option
from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError, Misuse, ReplayUpstreamsFirst
from flowfabric.contract.execution import ExecutionChangeMany, ExecutionChangePriority, ExecutionDescribe
from flowfabric.contract.paging import pages

Ids = Annotated[list[str] | None, argument("[ID]...", "May be shortened.")]
States = Annotated[list[str] | None, option("--state STATE", "All in this state; may be repeated.")]
Lane = Annotated[str | None, option("--queue NAME", "All of this queue.")]
Kind = Annotated[str | None, option("--task NAME", "All of this task.")]
Tag = Annotated[str | None, option("--tag KEY[=VALUE]", "All with this tag.")]
Category = Annotated[str | None, option("--category NAME", "All whose latest failure has this category.")]
DryRun = Annotated[bool, option("--dry-run", "Only count what matches.")]

Since = Annotated[str | None, option("--since TIME", "All created since then: 1h ago, or 2026-01-31T06:00.")]
_FILTERS = ("lane", "kind", "tag", "category")
_VERBS = {"cancel": "cancel", "replay": "rerun", "change_priority": "change the priority of"}


async def cancel(
    session: Session,
    execution_ids: Ids = None,
    reason: Annotated[str, option("--reason TEXT", "Kept with the run.")] = "",
    state: States = None,
    lane: Lane = None,
    kind: Kind = None,
    tag: Tag = None,
    since: Since = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> int | None:
    """Cancel runs, also those that have begun: their workers are told within one lease renewal.

    Name them, or filter by state, queue, task or tag to cancel all that match.
    """
    if not execution_ids:
        fields = {"lane": lane, "kind": kind, "tag": tag, "reason": reason}
        await _change_matching(
            session, "cancel", states=state, since=since, dry_run=dry_run, yes=yes, **fields
        )
        return None
    client = await session.client()
    worst = 0
    for text in execution_ids:
        try:
            whole = await resolve(client, text)
            with naming(whole):
                reply = await client.run(whole).cancel(reason, actor="cli")
        except FlowFabricError as error:
            if len(execution_ids) == 1:
                raise
            output.note(f"{text}:")
            worst = max(worst, exits.report(error, as_json=session.as_json))
            continue
        session.show_line(
            reply, f"{short(reply.execution_id)}: {'was cancelled before' if reply.already else 'cancelled'}"
        )
    return worst


async def rerun(
    session: Session,
    execution_id: Annotated[str | None, argument("[ID]", "May be shortened.")] = None,
    state: States = None,
    lane: Lane = None,
    kind: Kind = None,
    tag: Tag = None,
    since: Since = None,
    category: Category = None,
    from_step: Annotated[
        str, option("--from STEP", "Do this step or wait again, and what came after it.")
    ] = "",
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Run finished runs again, under the same id; with filters, all that match and did not succeed."""
    if execution_id is None:
        if from_step:
            raise Misuse("--from names a step of one run", next="name the run, too")
        fields = {"lane": lane, "kind": kind, "tag": tag, "category": category}
        await _change_matching(
            session, "replay", states=state, since=since, dry_run=dry_run, yes=yes, **fields
        )
        return
    client = await session.client()
    whole = await resolve(client, execution_id)
    before = await client.stores.execution.describe(ExecutionDescribe(execution_id=whole))
    # Naming the count makes sending it again after a lost reply safe.
    with naming(whole):
        try:
            reply = await client.run(whole).replay(
                actor="cli", expected_replay_count=before.replay_count, from_step=from_step
            )
        except ReplayUpstreamsFirst as error:  # the next step names its workflow
            raise ReplayUpstreamsFirst(execution_id=before.flow_id or whole) from error
    if session.as_json:
        output.document(reply)
        return
    output.line(f"{short(whole)}: {reply.public_state}, rerun {reply.replay_count}")
    output.note(f"next: flowfabric tail {short(whole)}")


async def priority(
    session: Session,
    priority: Annotated[int, argument("PRIORITY", "0 to 9000; higher runs first.")],
    execution_ids: Ids = None,
    state: States = None,
    lane: Lane = None,
    kind: Kind = None,
    tag: Tag = None,
    since: Since = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Change the priority of runs that have not ended: name them, or filter to change all that match."""
    if not execution_ids:
        fields = {"lane": lane, "kind": kind, "tag": tag, "priority": priority}
        await _change_matching(
            session, "change_priority", states=state, since=since, dry_run=dry_run, yes=yes, **fields
        )
        return
    client = await session.client()
    for text in execution_ids:
        command = ExecutionChangePriority(execution_id=await resolve(client, text), priority=priority)
        reply = await client.stores.execution.change_priority(command)
        session.show_line(
            reply, f"{short(reply.execution_id)}: priority {reply.priority}, was {reply.previous}"
        )


# One page at a time: the remaining runs still match, so the same command goes on after an interruption.


async def _change_matching(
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
