"""A step's exception as plain JSON: handlers read its fields, and it is raised again after a restart.

No code comes out of the store: an exception is made again only if its type is imported here, and without calling its
`__init__`, which may take something else than what it passes on. Private fields and slots are left out if they are
no plain JSON.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from itertools import starmap
from types import MemberDescriptorType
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
    enums: dict[str, str] = {}
    """The types of enum members, by the name of their field or the position of their argument."""

    def restore(self, place: object, value: Any) -> Any:
        """Make an enum member again of its stored value."""
        kind = _find_type(self.enums.get(str(place), ""), Enum)
        with suppress(ValueError):  # the type has changed
            return value if kind is None else kind(value)
        return value

    def read_fields(self) -> dict[str, Any]:
        """Return the fields as the exception had them."""
        return {name: self.restore(name, value) for name, value in self.fields.items()}


NOTHING: Final = Raised()


def raised_by(error: BaseException) -> Raised:
    """Describe an exception; it can be made again only if it is the same then."""
    own = {name: value for name, value in vars(error).items() if name not in (_FOR, "__notes__")}
    for name, slot in _slots_of(type(error)).items():
        with suppress(AttributeError):  # it is empty
            if _is_plain(value := slot.__get__(error)):
                own[name] = value
    args = _args_of(error)
    enums = {
        str(at): _name_type(each) for at, each in (*own.items(), *enumerate(args)) if isinstance(each, Enum)
    }
    found = Raised({name: value for name, value in own.items() if _is_plain(value)}, enums=enums)
    if all(name in found.fields or name.startswith("_") for name in own) and _is_plain(list(args)):
        whole = Raised(found.fields, _name_type(error), args, enums)
        if _says_the_same(make(whole), error):
            found = whole
    return found if len(msgspec.json.encode(found)) <= limits.RAISED_BYTES_MAX else NOTHING


def make(raised: Raised) -> Exception | None:
    """Make an exception again, or return None if that is not possible here."""
    if (found := _find_type(raised.kind, Exception)) is None:
        return None
    with suppress(Exception):  # types are the user's own, and may need what is not kept
        error: Exception = found.__new__(found, *starmap(raised.restore, enumerate(raised.args)))
        slots = _slots_of(found)
        for name, value in raised.read_fields().items():
            if name in slots:
                slots[name].__set__(error, value)
            else:
                vars(error)[name] = value
        return error
    return None


def _slots_of(kind: type) -> dict[str, MemberDescriptorType]:
    """Return the fields that `vars` lacks. attrs declares all fields so."""
    return {
        name: member
        for base in reversed(kind.__mro__)
        if "__slots__" in vars(base) or base is ImportError
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }


def _name_type(value: object) -> str:
    return f"{type(value).__module__}:{type(value).__qualname__}"


def _find_type(path: str, base: type) -> Any:
    """Return an imported subclass of `base` by its `module:Name`, or None."""
    module, _, name = path.partition(":")
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return found if isinstance(found, type) and issubclass(found, base) else None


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
