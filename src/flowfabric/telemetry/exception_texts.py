"""Exceptions as types and places, without their messages: these may quote a task's input.

With `FLOWFABRIC_EXCEPTION_TEXTS=off` logs and reports have only this form; the store keeps the whole text. It is made
from the exceptions themselves, because a message can look like any part of a traceback.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Container, Iterable
from itertools import dropwhile
from typing import Final, NamedTuple, cast

VARIABLE: Final = "FLOWFABRIC_EXCEPTION_TEXTS"
_OFF: Final = frozenset({"off", "no", "false", "0"})
EXCEPTIONS_MAX: Final = 16
FRAMES_MAX: Final = 50

Frame = tuple[str, int, str, str]
"""File, line number, function and line of code."""


class Origin(NamedTuple):
    """The type of one exception, and its frames, outermost first."""

    kind: str
    frames: list[Frame]
    classes: tuple[str, ...] = ()
    """The full names of its type and of that one's bases. It may have been raised in another process."""


def name_class(kind: type) -> str:
    """Return the full name of a class."""
    return f"{kind.__module__}.{kind.__qualname__}"


def are_included() -> bool:
    """Say whether logs and reports have the texts of exceptions."""
    return os.environ.get(VARIABLE, "").strip().lower() not in _OFF


def find_origins(error: BaseException | None, callers: Container[str] = ()) -> list[Origin]:
    """Describe an exception, after its causes and members. Leading frames in the modules `callers` are left out."""
    waiting, found = [error], dict[int, Origin]()
    while waiting and len(found) < EXCEPTIONS_MAX:
        each = waiting.pop()
        if each is None or id(each) in found:
            continue
        walked = dropwhile(
            lambda at: at[0].f_globals.get("__name__", "") in callers, traceback.walk_tb(each.__traceback__)
        )
        stack = traceback.StackSummary.extract(walked, limit=-FRAMES_MAX)
        frames = [
            (at.filename.encode(errors="replace").decode(), at.lineno or 0, at.name, at.line or "")
            for at in stack
        ]
        found[id(each)] = Origin(type(each).__name__, frames, tuple(map(name_class, type(each).__mro__)))
        waiting += (None if each.__suppress_context__ else each.__context__, each.__cause__)
        if isinstance(each, BaseExceptionGroup):
            waiting += reversed(cast("BaseExceptionGroup[BaseException]", each).exceptions)
    return [*reversed(found.values())]


def format_origins(origins: Iterable[Origin]) -> str:
    """Write a traceback without messages."""
    return "\n\n".join("".join((*traceback.format_list(frames), kind)) for kind, frames, _ in origins)
