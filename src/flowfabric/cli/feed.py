"""`flowfabric watch`: changes of runs, live."""

from __future__ import annotations

from typing import Annotated

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.identify import short
from flowfabric.cli.listing import Kind, Lane, NamespaceName, Tag
from flowfabric.cli.options import one_tag, option
from flowfabric.cli.output import printable
from flowfabric.contract import ids, limits
from flowfabric.contract.change import Change, ChangeName, ChangeRead
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution_lists import is_between
from flowfabric.contract.relations import called_by


async def watch(
    session: Session,
    lane: Lane = None,
    kind: Kind = None,
    tag: Tag = None,
    namespace: NamespaceName = None,
    names: Annotated[
        list[str] | None,
        option(
            "--only NAME",
            "created, leased, lost, changed, signalled, soft_limit, completed, "
            "failed, cancelled, expired or skipped; may be repeated.",
        ),
    ] = None,
    after: Annotated[str | None, option("--after CURSOR", "Go on where an earlier watch ended.")] = None,
) -> None:
    """Show changes of runs as they happen, until Ctrl-C."""
    from flowfabric.client.changes import Changes

    try:
        wanted = tuple(map(ChangeName, names or ()))
    except ValueError as error:
        known = ", ".join(name.value for name in ChangeName)
        raise Misuse(f"--only: {error}", next=f"one of {known}") from error
    client = await session.client()
    query = ChangeRead(
        namespace=None if namespace is None else ids.Namespace(namespace),
        lane=None if lane is None else ids.Lane(lane),
        kind=None if kind is None else ids.Kind(kind),
        tag=one_tag(tag),
        names=wanted,
        after=after,
        limit=limits.PAGE_MAX,
    )
    changes = await Changes(client.stores, query).begin()
    if not session.as_json:
        output.note("watching; Ctrl-C ends it")
    async for change in changes:
        if changes.missed:
            output.note(
                "some changes before this one are gone: `flowfabric list` shows the runs as they are now"
            )
            changes.missed = False
        if session.as_json:
            output.document({"cursor": changes.cursor, "change": change})
            continue
        if lane is None and change.execution is not None and is_between(change.execution):
            continue
        output.line(
            f"{output.instant(change.at_ms)}  {short(change.execution_id)}  {change.name.value:<10}  "
            + about(change)
        )


def about(change: Change) -> str:
    """Say in one line what a change is about, beside the run's id."""
    execution, signal = change.execution, change.signal
    parts: list[str] = []
    if execution is not None:
        parts += [execution.kind, f"queue {execution.lane}"]
        if change.name == "failed" and execution.failure is not None:
            parts.append(f"{execution.failure.category}: {execution.failure.message}")
    if signal is not None:
        call = called_by(signal.waitpoint)
        delivery = f"{signal.waitpoint}: {signal.name or 'a signal'} by {signal.source}"
        parts.append(delivery if call is None else f"its call {call} has ended")
    return "  ".join(" ".join(printable(part).split()) for part in parts)
