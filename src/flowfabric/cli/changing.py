"""`flowfabric cancel`, `rerun` and `priority`: for runs that are named, or for all that match a filter."""

from __future__ import annotations

from typing import Annotated

import typer

from flowfabric.cli import exits, many, output
from flowfabric.cli.command import Session, connected
from flowfabric.cli.identify import naming, resolve, short
from flowfabric.cli.options import argument, option
from flowfabric.contract.errors import FlowFabricError, Misuse, ReplayUpstreamsFirst
from flowfabric.contract.execution import ExecutionChangePriority, ExecutionDescribe

Ids = Annotated[list[str] | None, argument("[ID]...", "May be shortened.")]


def add(app: typer.Typer, panel: str) -> None:
    """Add the commands."""
    app.command("cancel", rich_help_panel=panel)(connected(cancel))
    app.command("rerun", rich_help_panel=panel)(connected(replay))
    app.command("priority", rich_help_panel=panel)(connected(priority))


async def cancel(
    session: Session,
    execution_ids: Ids = None,
    reason: Annotated[str, option("--reason TEXT", "Kept with the run.")] = "",
    state: many.States = None,
    lane: many.Lane = None,
    kind: many.Kind = None,
    tag: many.Tag = None,
    since: many.Since = None,
    dry_run: many.DryRun = False,
    yes: many.Yes = False,
) -> int | None:
    """Cancel runs, also those that have begun: their workers are told within one lease renewal.

    Name them, or filter by state, queue, task or tag to cancel all that match.
    """
    if not execution_ids:
        fields = {"lane": lane, "kind": kind, "tag": tag, "reason": reason}
        await many.change(session, "cancel", states=state, since=since, dry_run=dry_run, yes=yes, **fields)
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


async def replay(
    session: Session,
    execution_id: Annotated[str | None, argument("[ID]", "May be shortened.")] = None,
    state: many.States = None,
    lane: many.Lane = None,
    kind: many.Kind = None,
    tag: many.Tag = None,
    since: many.Since = None,
    category: many.Category = None,
    from_step: Annotated[
        str, option("--from STEP", "Do this step or wait again, and what came after it.")
    ] = "",
    dry_run: many.DryRun = False,
    yes: many.Yes = False,
) -> None:
    """Run finished runs again, under the same id; with filters, all that match and did not succeed."""
    if execution_id is None:
        if from_step:
            raise Misuse("--from names a step of one run", next="name the run, too")
        fields = {"lane": lane, "kind": kind, "tag": tag, "category": category}
        await many.change(session, "replay", states=state, since=since, dry_run=dry_run, yes=yes, **fields)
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
    state: many.States = None,
    lane: many.Lane = None,
    kind: many.Kind = None,
    tag: many.Tag = None,
    since: many.Since = None,
    dry_run: many.DryRun = False,
    yes: many.Yes = False,
) -> None:
    """Change the priority of runs that have not ended: name them, or filter to change all that match."""
    if not execution_ids:
        fields = {"lane": lane, "kind": kind, "tag": tag, "priority": priority}
        await many.change(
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
