"""A step's exception as plain JSON: handlers read its fields, and it is raised again after a restart.

No code comes out of the store: an exception is made again only if its type is imported here, and without calling its
`__init__`, which may take something else than what it passes on. Private fields that are no plain JSON are left out.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any, Final, cast

import msgspec

from flowfabric.contract import limits

_FOR: Final = "_flowfabric_failed"


class Raised(msgspec.Struct, frozen=True, array_like=True):
    """An exception: its fields as far as they are plain JSON, and how to make it again if all of it is."""

    fields: dict[str, Any] = {}
    kind: str = ""
    """`module:Name`; empty if it cannot be made again."""
    args: tuple[Any, ...] = ()


NOTHING: Final = Raised()


def raised_by(error: BaseException) -> Raised:
    """Describe an exception; it can be made again only if it is the same then."""
    own = {name: value for name, value in vars(error).items() if name not in (_FOR, "__notes__")}
    found = Raised({name: value for name, value in own.items() if _is_plain(value)})
    args = _args_of(error)
    if all(name in found.fields or name.startswith("_") for name in own) and _is_plain(list(args)):
        kind = type(error)
        whole = Raised(found.fields, f"{kind.__module__}:{kind.__qualname__}", args)
        if _says_the_same(make(whole), error):
            found = whole
    return found if len(msgspec.json.encode(found)) <= limits.RAISED_BYTES_MAX else NOTHING


def make(raised: Raised) -> Exception | None:
    """Make an exception again, or return None if that is not possible here."""
    module, _, name = raised.kind.partition(":")
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    if not (isinstance(found, type) and issubclass(found, Exception)):
        return None
    with suppress(Exception):  # types are the user's own, and may need what is not kept
        error = found.__new__(found, *raised.args)
        vars(error).update(raised.fields)
        return error
    return None


def mark(error: BaseException, failed: BaseException) -> None:
    """Note which failure an exception stands for: if it ends the attempt, that one decides what comes then."""
    vars(error)[_FOR] = failed


def failure_behind(error: BaseException) -> BaseException | None:
    """Return the failure that an exception stands for, if it does."""
    return vars(error).get(_FOR)


def _args_of(error: BaseException) -> tuple[Any, ...]:
    # Only this has the names of files.
    return cast("Any", error.__reduce__())[1] if isinstance(error, OSError) else error.args


def _is_plain(value: object) -> bool:
    """Say whether a value is the same after it was written as JSON and read again."""
    try:
        return bool(msgspec.json.decode(msgspec.json.encode(value)) == value)
    except Exception:  # as above
        return False


def _says_the_same(again: Exception | None, error: BaseException) -> bool:
    try:
        return type(again) is type(error) and str(again) == str(error)
    except Exception:  # as above
        return False
