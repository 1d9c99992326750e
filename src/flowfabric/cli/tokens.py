"""`flowfabric token`: make tokens for servers."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from secrets import token_urlsafe
from typing import Annotated

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.options import argument, milliseconds, option
from flowfabric.contract.encoding import as_continuation
from flowfabric.contract.errors import Misuse

Names = list[str] | None


async def new(
    session: Session,
    name: Annotated[
        str, argument("NAME", "The person or program that gets it; histories and the audit log show it.")
    ],
    allow: Annotated[str, option("--allow SCOPES", "Its scopes, such as read+submit.")] = "read",
    namespace: Annotated[
        Names, option("--namespace NAME", "Good for this tenant alone; may be repeated.")
    ] = None,
    task: Annotated[
        Names, option("--task NAME", "Good for this task alone, such as invoice.*; may be repeated.")
    ] = None,
    until: Annotated[
        str | None, option("--until TIME", "Refused from then on: 2027-01-31, or 30d from now.")
    ] = None,
    file: Annotated[
        str | None,
        option(
            "--file FILE",
            "Add it to this file of tokens (FF_API_TOKEN_FILE); a server that runs reads it by itself.",
        ),
    ] = None,
) -> None:
    """Make a token, and show it once. The server's entry holds a hash, which does not give the token away."""

    from flowfabric.server.tokens import HASHED, digest_of, read_token

    # An unset variable of a shell must not widen a token.
    for flag, values in (("--namespace", namespace), ("--task", task), ("--until", [until])):
        if "" in (values or ()):
            raise Misuse(
                f"{flag} is empty", next="give it a value, or leave it out for a token without this bound"
            )
    secret = token_urlsafe(32)
    options = {"namespace": "+".join(namespace or ()), "task": "+".join(task or ()), "until": _instant(until)}
    bounds = "".join(f" {key}={value}" for key, value in options.items() if value)
    entry = f"{name}:{allow.replace(',', '+')}:{HASHED}{digest_of(secret).hex()}{bounds}"
    read_token("the token", entry)
    if file is not None:
        _append(file, entry)
    if session.as_json:
        output.document({"token": secret, "entry": entry})
        return
    output.note(f"added to {file}" if file is not None else f"a line for FF_API_TOKEN_FILE: {entry}")
    output.note("the token, shown only now; clients take it from FLOWFABRIC_TOKEN:")
    output.line(secret)


def _instant(text: str | None) -> str:
    """Return an instant as entries have it; a duration counts from now."""

    if not text or not text[-1].isalpha() or text[-1] in "zZ":
        return text or ""
    return f"{datetime.now(UTC) + timedelta(milliseconds=milliseconds(text, 'until')):%Y-%m-%dT%H:%MZ}"


def _append(file: str, entry: str) -> None:
    """Add a line to a file that only its owner can read. What it held stays, whatever happens."""
    from flowfabric.server.setting_values import TOKEN_FILE_BYTES_MAX

    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        with os.fdopen(descriptor, "r+b", buffering=0) as opened:
            held = opened.read(TOKEN_FILE_BYTES_MAX)
            begins = "" if not held or held.endswith(as_continuation("\n", held)) else "\n"
            line = as_continuation(f"{begins}{entry}\n", held)
            if (written := opened.write(line)) < len(line):
                opened.truncate(opened.tell() - written)  # servers refuse a file with half an entry
                raise Misuse(f"cannot write {file}: there is no room")
    except OSError as error:
        raise Misuse(f"cannot write {file}: {error.strerror}") from error
