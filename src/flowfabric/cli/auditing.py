"""`flowfabric audit`: the log of changes made through a server."""

from __future__ import annotations

from typing import Annotated

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.listing import LIMIT_DEFAULT, read_since
from flowfabric.cli.options import Limit, option
from flowfabric.contract import limits
from flowfabric.contract.audit import AuditList
from flowfabric.contract.paging import read_up_to

Text = str | None


async def audit(
    session: Session,
    actor: Annotated[Text, option("--by NAME", "The name of the token or person.")] = None,
    operation: Annotated[Text, option("--operation NAME", "Such as lane.set_state, lane or login.")] = None,
    contains: Annotated[Text, option("--about TEXT", "Such as the id of a run, or a queue.")] = None,
    since: Annotated[Text, option("--since TIME", "How far back, such as 7d, or 2026-01-31.")] = None,
    limit: Limit = LIMIT_DEFAULT,
) -> None:
    """Show the changes made through a server, newest first. With --json: one line for each, for other programs."""

    from_ms = await read_since(session, since or None) or 0
    client = await session.client()
    query = AuditList(
        actor=actor, operation=operation, contains=contains, from_ms=from_ms, limit=limits.PAGE_MAX
    )
    found, more = await read_up_to(limit, client.stores.audit.list, query, lambda page: page.entries)
    if more is not None:
        output.note(f"these are the latest {limit:,}, and there may be more: raise --limit")
    if session.as_json:
        for entry in found:
            output.document(entry)
        return
    output.table(
        ("WHEN", "WHO", "FROM", "WHAT", "ABOUT", "OUTCOME"),
        [
            (
                output.instant(entry.at_ms),
                entry.actor or "-",
                entry.forwarded_for or entry.address or "-",
                entry.operation,
                " ".join(f"{name}={value}" for name, value in entry.about.items()) or "-",
                entry.outcome,
            )
            for entry in found
        ],
        empty="nothing has been changed through a server",
    )
