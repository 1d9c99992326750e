"""Text of a subclass of `str`, as `str`.

Keys and derived names are formatted, and since Python 3.11 a member of `class Queue(str, Enum)` is formatted as
`Queue.FAST`. The encoders write its value instead, and refuse other subclasses.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec.structs import astuple, force_setattr

Value = TypeVar("Value")

_PLAIN_TYPES: Final[set[type]] = set()
"""Types of fields that were seen to need no change."""


def plain(value: Value) -> Value:
    """Return text as a `str` with the same characters. A `StrEnum` works everywhere, and stays."""
    if type(value) is str or not isinstance(value, str) or isinstance(value, StrEnum):
        return value
    return cast("Value", str.__str__(value))


def make_fields_plain(record: msgspec.Struct, but: tuple[str, ...] = ()) -> None:
    """Replace such text in the fields of a new record."""
    values: tuple[Any, ...] = astuple(record)
    if _PLAIN_TYPES.issuperset(map(type, values)):
        return
    for name, value in zip(record.__struct_fields__, values, strict=True):
        if (text := plain(value)) is value:
            _PLAIN_TYPES.add(cast("type", type(value)))
        elif name not in but:
            force_setattr(record, name, text)
