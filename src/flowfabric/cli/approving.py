"""`flowfabric approvals`, `approve`, `reject`, `link` and `signal`: list waiting runs and answer them."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer
from msgspec.structs import replace

from flowfabric.cli import known, output
from flowfabric.cli.command import Body, Session
from flowfabric.cli.identify import resolve, short
from flowfabric.cli.listing import LIMIT_DEFAULT, Kind, NamespaceName
from flowfabric.cli.options import Cursor, Id, Limit, Yes, argument, milliseconds, option
from flowfabric.cli.reading import JSON_TYPE, read_payload
from flowfabric.contract import ids, limits
from flowfabric.contract.approval_links import LinkRevoke
from flowfabric.contract.conditions import sources_at
from flowfabric.contract.errors import ExecutionNotFound, WaitpointNotFound
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import read_up_to
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import called_by
from flowfabric.contract.signal import SignalAccepted, SignalDuplicate, SignalList, SignalSend
from flowfabric.contract.suspension import (
    SuspensionInfo,
    SuspensionList,
    SuspensionPage,
    WaitpointInfo,
    WaitpointRead,
)
from flowfabric.telemetry.printable import printable

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

CLI: Final = "cli"
"""The default name of the deciding person."""
ABOUT_SHOWN: Final = 60
"""Characters of an approval's subject shown in lists."""

Key = Annotated[str | None, argument("[KEY]", "The name of the question, if the run asks several.")]
Reason = Annotated[str, option("--reason TEXT", "The run gets it.")]
As = Annotated[str, option("--as NAME", "The person who decides, where the server's tokens have no names.")]


async def approvals(
    session: Session,
    kind: Kind = None,
    namespace: NamespaceName = None,
    limit: Limit = LIMIT_DEFAULT,
    cursor: Cursor = None,
) -> None:
    """List runs that wait for people or signals, longest first."""
    client = await session.client()
    query = SuspensionList(
        namespace=None if namespace is None else ids.Namespace(namespace),
        kind=None if kind is None else ids.Kind(kind),
        cursor=cursor,
        limit=limits.SUSPENSION_PAGE_MAX,
    )
    found, cursor = await read_up_to(limit, client.stores.suspension.list, query, _waiting_for_outside)
    rows = [row for info in found for row in await _rows(client, info)]
    if session.as_json:
        output.document({"approvals": rows, "next_cursor": cursor})
        return
    now_ms = time.time_ns() // 1_000_000
    output.table(
        ("ID", "TASK", "KEY", "WAITS FOR", "APPROVED", "SINCE", "UNTIL", "ABOUT"),
        [
            (
                short(row["execution_id"]),
                row["kind"],
                row["key"] or "-",
                row["reason"].removeprefix("waiting_for_").replace("_", " "),
                f"{len(row['approved_by'])} of {row['needed']}" if row["needed"] else "-",
                output.ago(row["since_ms"], now_ms),
                output.ago(row["until_ms"], now_ms),
                _in_short(row["about"]),
            )
            for row in rows
        ],
        empty="nothing waits for people or signals",
    )
    if cursor is not None:
        output.note(f"there may be more: --cursor {cursor}")


def _waiting_for_outside(page: SuspensionPage) -> list[SuspensionInfo]:
    """Leave out waits for called tasks, and sleeping runs."""
    found = [
        replace(info, waitpoints=tuple(each for each in info.waitpoints if called_by(each.key) is None))
        for info in page.suspensions
        if not info.waitpoints or not all(called_by(each.key) for each in info.waitpoints)
    ]
    # Without a waitpoint only an operator helps, or, if there is a limit, time: such a run sleeps.
    return [info for info in found if info.waitpoints or info.timeout_at_ms is None]


def _deciding(verb: str, decision: str) -> Body:
    """Return the command that sends this decision."""

    async def decide(
        session: Session,
        execution_id: Id,
        key: Key = None,
        reason: Reason = "",
        name: As = "",
        yes: Yes = False,
    ) -> None:
        from flowfabric.client.answering import choose, decided_before, send

        client = await session.client()
        whole = await resolve(client, execution_id)
        waitpoint = await choose(client.stores, whole, key)
        if waitpoint.digest:
            waitpoint, about = await _read_about(client, whole, waitpoint)
            if about is not None:
                output.note(
                    printable(f"{waitpoint.key}: {output.value_text(about.data, about.content_type)}")
                )
        if (
            not yes
            and sys.stdin.isatty()
            and not typer.confirm(f"{verb} {printable(waitpoint.key)}?", err=True)
        ):
            output.note("nothing was decided")
            return
        payload = Payload(msgspec.json.encode(reason or None), JSON_TYPE)
        reply = await send(client.stores, whole, waitpoint, decision, payload, name or CLI)
        if not session.as_json and not (isinstance(reply, SignalAccepted) and reply.resumed):
            person = await decided_before(client.stores, whole, reply.signal_id)
            if person is not None:
                warning = f"{person} had {decision} {waitpoint.key} before, and counts once: somebody else decides, too"
                output.line(printable(f"{short(whole)}: {warning}"))
                output.note("next: `flowfabric approvals` shows who has approved, and how many have to")
                return
        _show_delivery(session, whole, f"{waitpoint.key} is {decision}", reply)

    decide.__doc__ = f"{verb.capitalize()} what a run asks, after showing it."
    return decide


approve = _deciding("approve", "approved")
reject = _deciding("reject", "rejected")


async def link(
    session: Session,
    execution_id: Id,
    person: Annotated[str, option("--for NAME", "The person who decides by it.")],
    key: Key = None,
    until: Annotated[str | None, option("--expires TIME", "For so long, such as 2d.")] = None,
    revoke: Annotated[
        bool, option("--revoke", "Have links that this person has got open nothing any more.")
    ] = False,
) -> None:
    """Print a link to a page where somebody approves or rejects what a run asks, once, without an account."""
    from flowfabric.client.answering import choose
    from flowfabric.client.approving import link_at

    client = await session.client()
    whole = await resolve(client, execution_id)
    waitpoint = await choose(client.stores, whole, key)
    if revoke:
        command = LinkRevoke(execution_id=whole, waitpoint_id=waitpoint.waitpoint_id, person=person)
        revoked = await client.stores.suspension.revoke_link(command)
        if session.as_json:
            output.document(revoked)
            return
        output.note(printable(f"any links of {person} open nothing any more"))
        if others := revoked.remaining:
            output.note(
                printable(f"not revoked: the links of {', '.join(others)}{known.suggest(person, others)}")
            )
        return
    expires_in_ms = milliseconds(until, "--expires") if until is not None else None
    made = await link_at(client.stores, whole, waitpoint, person, expires_in_ms)
    session.show_line(made, made.url)


async def signal(
    session: Session,
    execution_id: Id,
    key: Annotated[str, argument("KEY", "The name that the run waits under.")],
    name: Annotated[str, option("--name TEXT", "Of the signal.")] = "",
    sender: Annotated[str, option("--as NAME", "The sender, where the server's tokens have no names.")] = "",
    input_text: Annotated[str, option("--input -i JSON", "JSON, @FILE, or - for standard input.")] = "null",
    idempotency_key: Annotated[
        str | None, option("--idempotency-key KEY", "Sending it again under this key changes nothing.")
    ] = None,
) -> None:
    """Send a signal to a run, or a message to its inbox; it is kept if the run does not wait for it yet."""
    from flowfabric.client.answering import misspelling_hint, signal as send_by_name

    payload = read_payload(input_text, JSON_TYPE, "--input")
    client = await session.client()
    whole = await resolve(client, execution_id)
    reply = await send_by_name(
        client.stores,
        SignalSend(
            execution_id=whole,
            key=key,
            name=name,
            payload=payload,
            idempotency_key=idempotency_key,
            actor=sender or CLI,
        ),
    )
    _show_delivery(session, whole, f"{key} has the signal", reply)
    if isinstance(reply, SignalAccepted) and (hint := misspelling_hint(key, reply)):
        output.note(printable(f"it is kept for later: {hint}"))


async def _read_about(
    client: Client, execution_id: ExecutionId, waitpoint: WaitpointInfo
) -> tuple[WaitpointInfo, Payload | None]:
    command = WaitpointRead(execution_id=execution_id, waitpoint_id=waitpoint.waitpoint_id)
    found = await client.stores.suspension.read_waitpoint(command)
    return found.waitpoint, found.about


def _show_delivery(
    session: Session, execution_id: ExecutionId, text: str, reply: SignalAccepted | SignalDuplicate
) -> None:
    goes_on = isinstance(reply, SignalAccepted) and reply.resumed
    after = "the run goes on" if goes_on else "the run does not go on by this alone"
    session.show_line(reply, printable(f"{short(execution_id)}: {text}; {after}"))


async def _rows(client: Client, info: SuspensionInfo) -> list[dict[str, Any]]:
    """Return what a run waits for, one row for each waitpoint."""
    common = {
        "execution_id": info.execution_id,
        "kind": info.kind,
        "reason": info.reason.value,
        "since_ms": info.suspended_at_ms,
    }
    if not info.waitpoints:
        nothing = {"key": None, "waitpoint_id": None, "until_ms": None, "digest": "", "about": None}
        return [{**common, **nothing, "needed": 0, "approved_by": []}]
    approved = await _read_approvers(client, info)
    rows: list[dict[str, Any]] = []
    for waitpoint in info.waitpoints:
        about: str | None = None
        if waitpoint.digest:
            try:
                _, payload = await _read_about(client, info.execution_id, waitpoint)
            except (ExecutionNotFound, WaitpointNotFound):
                continue
            if payload is not None:
                about = output.value_text(payload.data, payload.content_type)
        rows.append(
            {
                **common,
                "key": waitpoint.key,
                "waitpoint_id": waitpoint.waitpoint_id,
                "until_ms": waitpoint.expires_at_ms or info.timeout_at_ms,
                "digest": waitpoint.digest,
                "about": about,
                "needed": sources_at(info.condition, waitpoint.key),
                "approved_by": approved.get(waitpoint.key, []),
            }
        )
    return rows


async def _read_approvers(client: Client, info: SuspensionInfo) -> dict[str, list[str]]:
    """Return the approvers so far, by the waitpoints' keys."""
    found: dict[str, list[str]] = {}
    if not any(waitpoint.signals for waitpoint in info.waitpoints):
        return found
    try:
        page = await client.stores.signal.list(SignalList(execution_id=info.execution_id))
    except ExecutionNotFound:
        return found
    for signal in page.signals:
        people = found.setdefault(signal.waitpoint, [])
        shown = f"{signal.source} ({signal.via})" if signal.via else signal.source
        if signal.name == "approved" and shown not in people:
            people.append(shown)
    return found


def _in_short(about: str | None) -> str:
    text = " ".join((about or "-").split())
    return text if len(text) <= ABOUT_SHOWN else f"{text[: ABOUT_SHOWN - 3]}..."
