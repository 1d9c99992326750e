"""Reading the value of an option: the text itself, `@FILE`, or `-` for standard input.

What must stay true: a message about a file names the file and the line, and only text that was typed gets advice about
shells.
"""

from __future__ import annotations

import re
import signal
import sys
from pathlib import Path
from typing import Final

import msgspec

from flowfabric.contract.encoding import as_utf8
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload

JSON_TYPE: Final = "application/json"
STANDARD_INPUT: Final = "-"
FILE_MARK: Final = "@"
EXAMPLE: Final = '{"path": "app.py"}'
_AT_BYTE: Final = re.compile(r"JSON is malformed: (.*) \(byte ([0-9]+)\)")


def read_payload(text: str, content_type: str, option: str) -> Payload:
    """Read a payload. JSON becomes UTF-8, whatever it was saved as; other types keep their bytes.

    Raises: `Misuse` when it claims to be JSON and is not.
    """

    if content_type == JSON_TYPE:
        return Payload(read_json(text, option), content_type)
    return Payload(_read_bytes(text), content_type)


def read_json(text: str, option: str, *, example: str = EXAMPLE) -> bytes:
    """Read JSON, as UTF-8 without white space around it.

    example: a valid value, shown in the advice after a mistake.

    Raises: `Misuse` when it is not JSON.
    """

    data = _read_bytes(text)
    try:
        data = as_utf8(data).strip()
        msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        why = _explain(error, data)
        if text != STANDARD_INPUT and not text.startswith(FILE_MARK):
            raise Misuse(
                f"{option} is not JSON: {why}",
                next=f"quote it for the shell, such as {option} '{example}', or give @FILE",
            ) from error
        name = "standard input" if text == STANDARD_INPUT else text.removeprefix(FILE_MARK)
        step = "save it as UTF-8" if isinstance(error, UnicodeDecodeError) else "correct it there"
        raise Misuse(f"{option}: {name} is not JSON: {why}", next=step) from error
    return data


def _explain(error: Exception, data: bytes) -> str:
    """Say where in the text JSON is malformed, and why."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if not data:
        return "it is empty"
    if isinstance(error, UnicodeDecodeError):
        return f"{_line(data, error.start)}: the text is neither UTF-8 nor UTF-16"
    found = _AT_BYTE.fullmatch(str(error))
    if found is None:
        return str(error)
    return f"{_line(data, int(found[2]))}: {found[1]}"


def _line(data: bytes, position: int) -> str:
    lines_before = data.count(b"\n", 0, position)
    return f"line {lines_before + 1}"


def _read_bytes(text: str) -> bytes:
    if text == STANDARD_INPUT:
        return _read_standard_input()
    if text.startswith(FILE_MARK):
        return Path(text.removeprefix(FILE_MARK)).read_bytes()
    return text.encode("utf-8", "surrogateescape")


def _read_standard_input() -> bytes:
    """Read standard input to its end. The event loop stands still meanwhile, so Ctrl-C has to end the reading."""
    before = signal.getsignal(signal.SIGINT)
    if before is not signal.SIG_IGN:  # as in the background of a script, where Ctrl-C is for others
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return sys.stdin.buffer.read()
    finally:
        signal.signal(signal.SIGINT, before)
