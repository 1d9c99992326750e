"""Gives the fields of a command the types that they declare, as decoding a request does.

A program that opens a store itself sends no request, and msgspec checks no types when it encodes. So `priority=5.0`
would be stored and could not be read again, and a member of `class Queue(str, Enum)` would be `Queue.FAST` in a key.
"""

from __future__ import annotations

import math
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from numbers import Real
from typing import Annotated, Any, Final, Literal, NoReturn, TypeVar, cast

import msgspec

from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput

Value = TypeVar("Value")
Convert = Callable[[Any, str], Any]
"""Takes a value and its field's name, and returns the value in the field's type or refuses it."""

_ENUMS_STAY: Final = {
    "After": ("name",),
    "FlowCall": ("name", "answer"),
    "FlowCreate": ("answer",),
    "FlowMember": ("name", "kind", "within", "answer"),
    "ScheduleSet": ("name",),
    "TaskSchedule": ("kind",),
}
"""Stored ids and digests follow from the formatted text of these fields."""
_SKIPPED: Final = ("AllOf", "AnyOf", "Fence")
"""Conditions nest without a bound, and a fence checks itself."""
_ITEMS: Final = ("ExecutionCreate", "SignalDeliver")
"""In a batch, each of these is checked and refused by itself."""


def plain(value: Value) -> Value:
    """Return the text of a subclass of `str` as a `str` with the same characters, and other values as they are."""
    return cast("Value", str.__str__(value)) if isinstance(value, str) else value


@cache
def fields_of(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Return the fields of a struct. msgspec evaluates all annotations at each call, which takes 0.4 ms."""
    return msgspec.structs.fields(kind)


@cache
def converter_of(kind: type[msgspec.Struct]) -> Callable[[msgspec.Struct], None]:
    """Write one function that converts all fields of a record in place. It refuses: `invalid_input`."""
    names: dict[str, Any] = {"put": msgspec.structs.force_setattr}
    lines = ["def convert(record):"]
    for field in fields_of(kind) if kind.__name__ not in _SKIPPED else ():
        name, (exact, convert) = field.name, _conversion(field.type)
        if name in _ENUMS_STAY.get(kind.__name__, ()):
            convert = _text_or_member
        names |= {f"default_{name}": field.default, f"type_{name}": exact, f"to_{name}": convert}
        is_set = "" if field.default is msgspec.NODEFAULT else f"record.{name} is not default_{name} and "
        lines += [
            f" if {is_set}type(record.{name}) is not type_{name}:",
            f"  if (value := to_{name}(record.{name}, {name!r})) is not record.{name}: put(record, {name!r}, value)",
        ]
    exec("\n".join([*lines, " return None"]), names)  # noqa: S102 -- of names that the contract declares
    return names["convert"]


def _conversion(annotation: Any) -> tuple[type | None, Convert]:
    """Return the type whose values need no look, if there is one, and the conversion of all others."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if isinstance(annotation, typing.NewType) or origin is Annotated:
        return _conversion(parts[0] if parts else annotation.__supertype__)
    if origin in (typing.Union, types.UnionType):
        others = tuple(each for each in parts if each is not type(None))
        exact, convert = _conversion(others[0]) if len(others) == 1 else (None, partial(_record, others))
        return exact, convert if others == parts else partial(_optional, convert)
    if origin is tuple and isinstance(parts[0], type) and issubclass(parts[0], msgspec.Struct):
        is_batch = parts[0].__name__ in _ITEMS
        return (tuple, partial(_tuple, parts[0], _same)) if is_batch else (None, partial(_records, parts[0]))
    if origin is tuple:
        return None, partial(_tuple, *_conversion(parts[0]))
    if origin is dict:
        return None, partial(_dict, *_conversion(parts[1]))
    if origin is Literal:
        return None, partial(_word, parts)
    if annotation in _OF_SCALARS:
        return annotation, _OF_SCALARS[annotation]
    if issubclass(annotation, Enum):
        return annotation, partial(_word, tuple(annotation))
    return annotation if annotation.__name__ in _SKIPPED else None, partial(_record, (annotation,))


def _refuse(value: object, field: str, wanted: str) -> NoReturn:
    is_shown = isinstance(value, str | int | float | None) and field != "data"  # a payload may be secret
    shown = ids.clip(repr(value)) if is_shown else type(value).__name__
    raise InvalidInput(f"{field} must be {wanted}, not {shown}", field=field)


def _same(value: Value, _: str) -> Value:
    return value


def _optional(convert: Convert, value: object, field: str) -> object:
    return None if value is None else convert(value, field)


def _text(value: object, field: str) -> str:
    return plain(value) if isinstance(value, str) else _refuse(value, field, "text")


def _text_or_member(value: object, field: str) -> str:
    return value if isinstance(value, str) and isinstance(value, Enum) else _text(value, field)


def _data(value: object, field: str) -> object:
    is_buffer = issubclass(type(value), bytes | bytearray | memoryview | msgspec.Raw)
    return value if is_buffer else _refuse(value, field, "bytes")


def _number(value: Any, field: str) -> float:
    if type(value) is int:
        return value
    return float(value) if isinstance(value, Real | Decimal) else _refuse(value, field, "a number")


def _whole(value: Any, field: str) -> int:
    is_number = isinstance(value, Real | Decimal) and math.isfinite(value)
    if not is_number or (value != round(value) and not field.endswith("_ms")):
        _refuse(value, field, "a whole number")
    return int(round(value))  # noqa: RUF046 -- NumPy rounds to its own integers


def _truth(value: object, field: str) -> bool:
    return bool(value) if value in (None, 0, 1) else _refuse(value, field, "True or False")


_OF_SCALARS: Final[dict[Any, Convert]] = {str: _text, bytes: _data, int: _whole, float: _number, bool: _truth}


def _word(words: tuple[Any, ...], value: object, field: str) -> Any:
    return words[words.index(value)] if value in words else _refuse(value, field, " or ".join(words))


def _tuple(exact: type | None, convert: Convert, values: Any, field: str) -> tuple[Any, ...]:
    if values.__class__ is tuple and {exact}.issuperset(map(type, values)):
        return values
    if isinstance(values, str) or not isinstance(values, Iterable):
        _refuse(values, field, "several values")
    return tuple([each if type(each) is exact else convert(each, field) for each in cast("Any", values)])


def _records(kind: Any, values: Any, field: str) -> tuple[Any, ...]:
    """Do the same for records of one kind, with a single call for each: an append has up to 1,000."""
    found = values if values.__class__ is tuple else _tuple(None, _same, values, field)
    convert = converter_of(kind)
    for each in found:
        if not isinstance(each, kind):
            _refuse(each, field, kind.__name__)
        convert(each)
    return found


def _dict(exact: type | None, convert: Convert, values: Any, field: str) -> dict[str, Any]:
    if type(values) is not dict and not isinstance(values, Mapping):
        _refuse(values, field, "a dict")
    found: dict[str, Any] = {}
    for key, each in cast("Any", values).items():
        found[_text(key, f"a key of {field}")] = (
            each if type(each) is exact else convert(each, f"{field}.{key}")
        )
    return found


def _record(kinds: tuple[Any, ...], value: Any, field: str) -> Any:
    if not isinstance(value, kinds):
        _refuse(value, field, " or ".join(each.__name__ for each in kinds))
    converter_of(value.__class__)(value)
    return value
