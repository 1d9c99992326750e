"""The page of an approval link: what is to be approved, a field for a note, and two buttons. It needs no script.

Opening it decides nothing and does not use the link up, because programs that check mail open links, too. No other page
can decide through somebody's browser: the code is all that authorizes, and a browser adds nothing by itself. What must
stay true: every text is escaped, and nobody is offered to decide about what cannot be shown.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from html import escape
from typing import Any, Final
from urllib.parse import parse_qsl, quote

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.approval_links import LinkAsked, LinkRead, LinkUse
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import (
    FlowFabricError,
    InvalidInput,
    InvalidToken,
    SecretNotSet,
    WaitpointClosed,
)
from flowfabric.contract.nesting import indented
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.server import counting
from flowfabric.server.answers import Answer
from flowfabric.server.plain_page import HEADERS, inline, page, safe
from flowfabric.server.requests import FORM_BODY, Headers, Receive, Scope, body_of, query_of

FIELDS_MAX: Final = 8
NOTE_LENGTH_MAX: Final = limits.REASON_BYTES_MAX // 4
"""In characters, which have up to four bytes."""
_UNREADABLE: Final = (msgspec.MsgspecError, RecursionError)


async def answer(
    stores: Stores,
    scope: Scope,
    headers: Headers,
    receive: Receive,
    use_link: Callable[[LinkUse], Awaitable[Any]],
) -> Answer:
    """Show what a link asks, or take the decision and lead back to the page, which then shows it."""
    try:
        if scope["method"] != "POST":
            code = dict(query_of(scope)).get("code", "")
            return page(*_question_page(code, await stores.suspension.read_link(LinkRead(code=code))))
        fields = _fields(await body_of(headers, receive, limits.BODY_CONTROL_MAX, "/approve", kind=FORM_BODY))
        code = fields.get("code", "")
        try:
            await use_link(_decision(code, fields))
        except WaitpointClosed as error:
            counting.count_refusal(error)  # the page says so
        return Answer(303, b"", ((b"location", f"approve?code={quote(code)}".encode()), *HEADERS))
    except FlowFabricError as error:
        counting.count_refusal(error)
        return page(*_problem(error), error.http_status)


def _fields(body: bytes) -> dict[str, str]:
    try:
        return dict(
            parse_qsl(
                body.decode("ascii"), keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX
            )
        )
    except ValueError as error:
        raise InvalidInput("the form is not well-formed") from error


def _decision(code: str, fields: dict[str, str]) -> LinkUse:
    note = fields.get("note", "").replace("\r\n", "\n").strip()
    try:
        return msgspec.convert({"code": code, "decision": fields.get("decision"), "note": note}, LinkUse)
    except msgspec.ValidationError as error:
        raise InvalidInput("a decision is approved or rejected", field="decision") from error


# What is shown ----------------------------------------------------------------------------------------------------


def _question_page(code: str, asked: LinkAsked) -> tuple[str, str]:
    """Return the title, and the content in HTML, for what a link asks."""
    person, task, key = inline(asked.person), f"<b>{inline(asked.kind)}</b>", f"<b>{inline(asked.key)}</b>"
    if asked.decision:
        at = f" on {_time(asked.decided_at_ms)}" if asked.decided_at_ms is not None else ""
        recorded = (
            f"<p>{person}, your decision about {key} of {task} was recorded{at}. This link is used up.</p>"
        )
        return f"You {asked.decision} this", recorded
    if not asked.is_open:
        why = f"<p>{key} of {task} was decided by others, ran out of time, or is not needed now.</p>"
        return "There is nothing to decide any more", why
    until = f" until {_time(asked.expires_at_ms)}" if asked.expires_at_ms is not None else ""
    intro = f"<p>{person}, the task {task} waits for your decision{until}.</p>"
    title = f"Do you approve {asked.key}?"
    try:
        about = _about(asked.about, asked.digest) if asked.about is not None else ""
    except UnicodeDecodeError:
        return (
            title,
            f"{intro}<p>The request is no text, so it cannot be decided on this page.</p>",
        )
    return (
        title,
        f"""{intro}{about}
<form method="post" action="approve">
<input type="hidden" name="code" value="{escape(code)}">
<label for="note">Note, if any</label>
<textarea id="note" name="note" rows="3" maxlength="{NOTE_LENGTH_MAX}"></textarea>
<div class="buttons"><button class="main" name="decision" value="approved">Approve</button>
<button name="decision" value="rejected">Reject</button></div>
<p class="faint">You can decide once.</p>
</form>""",
    )


def _about(about: Payload, digest: str) -> str:
    """Return what is to be approved as people read it, and the very text that was signed.

    Raises: `UnicodeDecodeError` when it is no text.
    """
    text = about.data.decode()
    heading = "<h2>To be approved</h2>"
    if about.content_type != JSON_CONTENT_TYPE:
        return f'{heading}<pre class="about" dir="auto">{safe(text)}</pre>'
    fields = "".join(
        f'<dt dir="auto">{safe(name)}</dt><dd dir="auto">{safe(value)}</dd>'
        for name, value in _fields_of(about.data)
    )
    readable = (
        f'<dl class="about">{fields}</dl>'
        if fields
        else f'<pre class="about" dir="auto">{safe(_value(about.data))}</pre>'
    )
    return (
        f"{heading}{readable}<details><summary>The exact text</summary>"
        f'<pre dir="auto">{safe(text)}</pre><p class="faint">SHA-256 {digest}</p></details>'
    )


def _fields_of(data: bytes) -> list[tuple[str, str]]:
    """Return the fields of a JSON object; none when it is something else, or would not be shown whole."""
    with suppress(*_UNREADABLE):
        fields = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
        # Of two fields with one name the first would be missing.
        if msgspec.json.format(msgspec.json.encode(fields), indent=-1) == msgspec.json.format(
            data, indent=-1
        ):
            return [(name, _value(value)) for name, value in fields.items()]
    return []


def _value(data: bytes | msgspec.Raw) -> str:
    """Return a string's text, other JSON laid out, and what cannot be read as it is."""
    with suppress(*_UNREADABLE):
        return msgspec.json.decode(data, type=str)
    with suppress(*_UNREADABLE):
        return indented(bytes(data)).decode()
    return bytes(data).decode()


def _problem(error: FlowFabricError) -> tuple[str, str]:
    """Return the title and content that say why nothing can be decided, and what helps."""
    match error:
        case InvalidToken() | SecretNotSet():
            return (
                "This link does not work",
                "<p>It may have been cut off: copy all of it from the message. Or what it was for is gone.</p>",
            )
        case InvalidInput():
            return "That was not understood", f"<p>{safe(error.message)}. Go back and try again.</p>"
        case _:
            return (
                "That did not work",
                "<p>Nothing may have been decided. Open the link again in a moment.</p>",
            )


def _time(at_ms: int) -> str:
    at = datetime.fromtimestamp(at_ms / 1_000, UTC)
    return f'<time datetime="{at:%Y-%m-%dT%H:%M:%SZ}">{at.day} {at:%B %Y, %H:%M} UTC</time>'
