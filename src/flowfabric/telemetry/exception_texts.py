"""Keeping what exceptions say out of logs and error reports: it may quote what a task was given.

`FLOWFABRIC_EXCEPTION_TEXTS=off` leaves their types and places. The store keeps the whole text.
"""

from __future__ import annotations

import os
import re
from itertools import pairwise
from typing import Final

VARIABLE: Final = "FLOWFABRIC_EXCEPTION_TEXTS"
_OFF: Final = frozenset({"off", "no", "false", "0"})
_PLACE: Final = re.compile(r'[ |]*File "[^"\n]+", line \d+')
_BETWEEN: Final = re.compile(r"[ |+-]*(Traceback |During handling |The above exception |\+?-{4})")
_TYPE: Final = re.compile(r"([ |+-]*)([A-Za-z_][\w.]*)(?::.*)?$")
_NAME: Final = re.compile(r"(| +\| )([A-Za-z_][\w.]*)$")


def are_included() -> bool:
    """Say whether logs and reports have the texts of exceptions."""
    return os.environ.get(VARIABLE, "").strip().lower() not in _OFF


def without_texts(traceback: str) -> str:
    """Return a traceback with the types of its exceptions, and where they were raised."""
    kept: list[str] = []
    is_place = is_text = False
    for line in traceback.splitlines():
        if _PLACE.match(line) or _BETWEEN.match(line):
            is_place, is_text = bool(_PLACE.match(line)), False
            kept.append(line)
        elif is_place and line.startswith("    "):
            kept.append(line)  # the line of code, and marks below it
        elif not is_text and (found := _TYPE.match(line)):
            kept.append(found[1] + found[2])
            is_place, is_text = False, True
    return "\n".join(kept)


def find_types(traceback: str) -> list[str]:
    """Return the types of a traceback's exceptions: causes first, and a group before its members."""
    lines = without_texts(traceback).splitlines()
    pairs = pairwise(["", *lines])
    return [found[2] for before, line in pairs if before.startswith(" ") and (found := _NAME.match(line))]
