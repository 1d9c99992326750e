"""How deeply JSON is nested. The depth at which decoders give up differs between versions of Python.

A server must not accept a value that a worker on another version cannot read.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

import msgspec

INDENTED_DEPTH_MAX: Final = 32
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Brackets as +1 and -1."""
_OTHERS: Final = bytes(set(range(256)) - set(b'[{]}"'))


def check_depth(data: bytes, most: int) -> None:
    """Refuse well-formed JSON with more levels.

    Raises: `RecursionError`, as a decoder would.
    """
    if len(data) <= 2 * most or data.count(b"[") + data.count(b"{") <= most:
        return
    marks = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _OTHERS)
    outside_of_strings = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    if max(accumulate(memoryview(outside_of_strings).cast("b")), default=0) > most:
        raise RecursionError(f"more than {most} levels")


def indented(data: bytes, width: int = 2) -> bytes:
    """Lay JSON out for reading, unless it is very deep: its blanks would grow with the square of its depth."""
    try:
        check_depth(data, INDENTED_DEPTH_MAX)
    except RecursionError:
        return data
    return msgspec.json.format(data, indent=width)
