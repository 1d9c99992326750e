"""`flowfabric cancel`, `rerun` and `priority`: for runs that are named, or for all that match a filter."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Annotated, Any, Literal

import msgspec
import typer

from flowfabric.cli import exits, output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import naming, resolve, short
from flowfabric.cli.listing import NamespaceName, public_state, read_since
from flowfabric.cli.options import Yes, argument, one_tag, option
from flowfabric.contract import limits
from flowfabric.contract.errors import (
    FailureHandled,
    FlowFabricError,
    Misuse,
    ReplayUpstreamsFirst,
    UndoingUnderWay,
)
from flowfabric.contract.execution import (
    ExecutionChangeMany,
    ExecutionChangePriority,
    ExecutionDescribe,
    ExecutionList,
    ExecutionReadInfo,
    ExecutionsChanged,
)
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.contract.paging import pages
from flowfabric.contract.transient import after_change

Ids = Annotated[list[str] | None, argument("[ID]...", "May be shortened.")]
States = Annotated[list[str] | None, option("--state STATE", "All in this state; may be repeated.")]
Lane = Annotated[str | None, option("--queue NAME", "All of this queue.")]
Kind = Annotated[str | None, option("--task NAME", "All of this task.")]
Tag = Annotated[list[str] | None, option("--tag KEY[=VALUE]", "All with this tag.")]
Category = Annotated[str | None, option("--category NAME", "All whose latest failure has this category.")]
DryRun = Annotated[bool, option("--dry-run", "Only count what matches.")]

Since = Annotated[str | None, option("--since TIME", "All created since then: 1h ago, or 2026-01-31T06:00.")]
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
    namespace: NamespaceName = None,
) -> int | None:
    """Cancel runs, also those that have begun: their workers are told within one lease renewal.

    Name them, or filter by state, queue, task or tag to cancel all that match.
    """
    filters = await _filters(
        session, state, since, lane=lane, kind=kind, tag=one_tag(tag), namespace=namespace
    )
    if not execution_ids:
        await _change_matching(session, "cancel", filters, dry_run=dry_run, yes=yes, reason=reason)
        return None
    client = await session.client()

    async def change(run: ExecutionId) -> None:
        reply = await client.run(run).cancel(reason, actor="cli")
        session.show_line(reply, f"{short(run)}: {'was cancelled before' if reply.already else 'cancelled'}")

    named = await _to_change(session, execution_ids, filters, dry_run=dry_run)
    return await _change_each(session, named, change)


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
    namespace: NamespaceName = None,
) -> None:
    """Run finished runs again, under the same id; with filters, all that match and did not succeed."""
    filters = await _filters(
        session, state, since, lane=lane, kind=kind, tag=one_tag(tag), namespace=namespace, category=category
    )
    if execution_id is None:
        if from_step:
            raise Misuse("--from names a step of one run", next="name the run, too")
        await _change_matching(session, "replay", filters, dry_run=dry_run, yes=yes)
        return
    if not await _to_change(session, [execution_id], filters, dry_run=dry_run):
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
    namespace: NamespaceName = None,
) -> int | None:
    """Change the priority of runs that have not ended: name them, or filter to change all that match."""
    filters = await _filters(
        session, state, since, lane=lane, kind=kind, tag=one_tag(tag), namespace=namespace
    )
    if not execution_ids:
        await _change_matching(
            session, "change_priority", filters, dry_run=dry_run, yes=yes, priority=priority
        )
        return None
    client = await session.client()

    async def change(run: ExecutionId) -> None:
        command = ExecutionChangePriority(execution_id=run, priority=priority)
        reply = await client.stores.execution.change_priority(command)
        session.show_line(reply, f"{short(run)}: priority {reply.priority}, was {reply.previous}")

    named = await _to_change(session, execution_ids, filters, dry_run=dry_run)
    return await _change_each(session, named, change)


async def _change_each(
    session: Session, named: list[str], change: Callable[[ExecutionId], Awaitable[None]]
) -> int:
    """Change runs one by one, also past an error, and return the highest exit code."""
    client, worst = await session.client(), 0
    for text in named:
        try:
            whole = await resolve(client, text)
            with naming(whole):
                await change(whole)
        except FlowFabricError as error:
            if len(named) == 1:
                raise
            output.note(f"{text}:")
            worst = max(worst, exits.report(error, as_json=session.as_json))
    return worst


async def _filters(
    session: Session, states: list[str] | None, since: str | None, **names: str | None
) -> dict[str, Any]:
    """Return the filters that are set, as fields of `ExecutionList`."""
    fields = {
        "states": tuple(map(public_state, states)) if states else None,
        "created_from_ms": await read_since(session, since),
        **names,
    }
    return {name: value for name, value in fields.items() if value is not None}


async def _to_change(
    session: Session, named: list[str], filters: dict[str, Any], *, dry_run: bool
) -> list[str]:
    """Return the named runs that match the filters. A dry run shows their number and returns none."""
    if not filters and not dry_run:
        return named
    client = await session.client()
    matching: list[str] = []
    for text in named:
        whole = await resolve(client, text)
        with naming(whole):
            await client.stores.execution.read_info(ExecutionReadInfo(execution_id=whole))
        query = ExecutionList(id_prefix=execution_uuid(whole), **filters)
        if not filters or [
            page async for page in pages(client.stores.execution.list, query) if page.executions
        ]:
            matching.append(text)
        else:
            output.note(f"{short(whole)} does not match the filters, and stays as it is")
    if dry_run or not matching:
        _show_matched(session, len(matching))
    return [] if dry_run else matching


def _show_matched(session: Session, count: int) -> None:
    session.show_line({"matched": count}, "1 run matches" if count == 1 else f"{count:,} runs match")


# One page at a time: the remaining runs still match, so the same command goes on after an interruption.


async def _change_matching(
    session: Session,
    action: Literal["cancel", "replay", "change_priority"],
    filters: dict[str, Any],
    *,
    dry_run: bool,
    yes: bool,
    **fields: Any,
) -> None:
    """Count the matching runs, ask at a terminal, then change them page by page."""
    if all(value == "" or name == "namespace" for name, value in filters.items()):
        verb = session.command.rpartition(" ")[2]
        value = f" {fields['priority']}" if "priority" in fields else ""
        raise Misuse(
            "which run?",
            next=f"name it: flowfabric {verb}{value} ID; or filter, by --state, --queue, --task, --tag or --since",
        )
    command = ExecutionChangeMany(action=action, actor="cli", limit=limits.PAGE_MAX, **filters, **fields)
    command.check()
    if dry_run or (not yes and sys.stdin.isatty()):
        matched = await _count(session, command)
        if dry_run or not matched:
            _show_matched(session, matched)
            return
        if not typer.confirm(f"{_VERBS[action]} {matched:,} runs?", err=True):
            output.note("nothing was changed")
            return
    changed, refused = await _change_all(session, command)
    text = "1 run changed" if changed == 1 else f"{changed:,} runs changed"
    text += "".join(f"; {count:,} refused ({code})" for code, count in refused.items())
    session.show_line({"changed": changed, "refused": refused}, text)
    for error in (FailureHandled, UndoingUnderWay):
        if error.code in refused and not session.as_json:
            output.note(error().message)


async def _count(session: Session, command: ExecutionChangeMany) -> int:
    client = await session.client()
    preview = msgspec.structs.replace(command, preview=True)
    return sum([page.matched async for page in pages(client.stores.execution.change_many, preview)])


async def _change_all(session: Session, command: ExecutionChangeMany) -> tuple[int, dict[str, int]]:
    client = await session.client()
    changed = 0
    refused: Counter[str] = Counter()

    async def change_page(command: ExecutionChangeMany) -> ExecutionsChanged:
        with after_change(f"{changed:,} runs were changed") if changed else nullcontext():
            return await client.stores.execution.change_many(command)

    async for page in pages(change_page, command):
        changed += page.changed
        refused.update(page.refused)
        if page.next_cursor is not None and not session.as_json:
            output.status(f"{changed:,} changed")
    return changed, dict(refused)
