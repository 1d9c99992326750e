"""Compares an argument or a result with the value that its reader will decode.

JSON has fewer types than Python, and annotations say which of them to make of it. Where there is no annotation, plain
JSON values arrive, and that is fine; where there is one, the value has to arrive equal and as the type it says.
"""

from __future__ import annotations

import sys
import types
import typing
from collections.abc import Collection, Iterator, Mapping, Set
from datetime import UTC, datetime
from functools import cache
from pathlib import PurePath
from typing import Annotated, Any, Final

from flowfabric.client.models import as_model, fields_of
from flowfabric.payloads.files import File

_NO_HINTS: Final[Mapping[str, Any]] = {}


class _PrivateLoss(str):
    """The loss of a field that its model keeps out of JSON."""

    __slots__ = ()


class MinorLoss(str):
    """The loss of a subclass without more fields, or of a key. It gets a warning, not a refusal."""

    __slots__ = ()


def find_change(value: Any, arrived: Any, annotation: Any) -> str | None:
    """Describe a loss of a result. Excluded and private fields are no part of one."""
    losses = () if annotation is Any else find_losses(value, arrived, annotation, "result")
    return next((loss for loss in losses if not isinstance(loss, _PrivateLoss)), None)


def find_losses(given: Any, arrived: Any, annotation: Any, where: str) -> Iterator[str]:
    """Describe each part of a value that would not arrive. `where` names the value."""
    if given is arrived or _are_equal(given, arrived):
        return
    members = _members(annotation)
    meant = [kind for kind in map(_class_of, members) if _is_a(given, kind)]
    kind = next((member for member in members if _class_of(member) is type(arrived)), members[0])
    if meant and not any(_is_a(arrived, each) for each in meant):
        why = "its JSON fits both: annotate it with one of them" if members[1:] else "it is not validated"
        yield f"`{where}` would arrive as {_name(arrived)} and not as {_name(given)}, because {why}"
    elif _is(given, Iterator):  # pydantic makes one of a field of the type `Iterable`
        yield f"`{where}` is an iterator, and would be empty the next time: make it a list"
    elif (fields := fields_of(given)) is not None:
        if not _is(arrived, Mapping):
            yield from _find_in_fields(given, fields, arrived, where)
    elif _is(given, Mapping):
        if _is(arrived, Mapping):  # else the JSON of an object was given, and is read as any input is
            yield from _find_in_mapping(given, arrived, kind, where)
    elif _is(given, Collection) and not _is(given, str, bytes, bytearray, memoryview):
        yield from _find_in_collection(given, arrived, kind, where)
    # Of another type, it is a text that stands for the value, as the annotation wants it.
    elif type(given) is type(arrived) or (_is(given, int, float) and _is(arrived, int, float)):
        yield f"`{where}` would arrive changed: JSON has no form for this {_name(given)} that it can be read from"


def _find_in_fields(given: Any, fields: Mapping[str, Any], arrived: Any, where: str) -> Iterator[str]:
    found, hints, model = fields_of(arrived) or {}, _hints(arrived.__class__), as_model(type(given))
    remedy = f"because the annotation says {_name(arrived)}: annotate {_name(given)}, or a union with it"
    for name, value in fields.items():
        if name not in found:
            yield f"`{where}.{name}` would be missing, {remedy}"
            continue
        losses = find_losses(value, found[name], hints.get(name, Any), f"{where}.{name}")
        if model is None or name not in model.model_fields or not model.model_fields[name].exclude:
            yield from losses
        elif any(losses):
            yield _PrivateLoss(
                f"`{where}.{name}` is excluded from the JSON of {_name(given)}: pass it as another argument"
            )
    yield from _find_in_private(given, arrived, where)
    if arrived.__class__ in given.__class__.__mro__[1:] and not _is_made_for(given, arrived):
        yield MinorLoss(f"`{where}` would lose its class, {remedy}")


def _is_made_for(given: object, arrived: object) -> bool:
    """Say whether a library has derived a class under its base's name, as instructor does. Code cannot name it."""
    module = sys.modules.get(type(given).__module__)
    return _name(given) == _name(arrived) and getattr(module, _name(given), None) is not type(given)


def _find_in_private(given: Any, arrived: Any, where: str) -> Iterator[str]:
    """Look at a pydantic model's private attributes, which are no data: they may be made anew, but not forgotten."""
    attributes: Mapping[str, Any] = getattr(given, "__private_attributes__", _NO_HINTS)
    for name, private in attributes.items():
        value, found = getattr(given, name, None), getattr(arrived, name, None)
        was_made = private.default_factory is not None or not _are_equal(found, private.get_default())
        if not was_made and not _are_equal(value, found):
            yield _PrivateLoss(
                f"`{where}.{name}` is private, and would arrive with its default: make it a field"
            )


def _find_in_mapping(given: Mapping[Any, Any], arrived: Any, kind: Any, where: str) -> Iterator[str]:
    arguments = typing.get_args(kind)
    wanted = arguments[1] if len(arguments) == 2 else Any
    hints = _hints(kind) if typing.is_typeddict(kind) else _NO_HINTS
    for key, value in given.items():
        if key in arrived:
            yield from find_losses(value, arrived[key], hints.get(key, wanted), f"{where}[{key!r}]")
        elif len(arrived) < len(given) or (arguments and _is_a(key, arguments[0])):
            yield MinorLoss(
                f"`{where}[{key!r}]` would be missing: its type lacks this key, or reads it as another"
            )


def _find_in_collection(given: Collection[Any], arrived: Any, kind: Any, where: str) -> Iterator[str]:
    if not _is(arrived, Collection) or len(given) != len(arrived):
        yield f"`{where}` would arrive changed: {_name(given)} becomes {_name(arrived)}"
    elif not _is(given, Set) and not _is(arrived, Set):  # members of sets cannot be paired
        arguments = typing.get_args(kind)
        is_tuple = _class_of(kind) is tuple and len(arguments) > 1 and arguments[-1] is not ...
        for at, (value, found) in enumerate(zip(given, arrived, strict=True)):
            wanted = arguments[at if is_tuple else 0] if arguments else Any
            yield from find_losses(value, found, wanted, f"{where}[{at}]")


def _are_equal(given: Any, arrived: Any) -> bool:
    try:
        if given == arrived or (given != given and arrived != arrived):  # noqa: PLR0124 -- NaN, also of Decimal
            return True
        if isinstance(given, File):  # it may have been sent since
            return isinstance(arrived, File)
        if isinstance(given, PurePath):
            return str(given) == str(arrived)
        if isinstance(given, datetime) and isinstance(arrived, datetime) and given.tzinfo and arrived.tzinfo:
            # Of an hour that a clock shows twice, only the instant can be compared.
            return given.astimezone(UTC) == arrived.astimezone(UTC)
    except Exception:  # comparing is the user's own code
        return False
    return False


@cache
def _hints(kind: Any) -> Mapping[str, Any]:
    try:
        return typing.get_type_hints(kind)
    except Exception:  # names may be out of sight here; then fields count as not annotated
        return _NO_HINTS


def _members(annotation: Any) -> list[Any]:
    """Return the members of a union, or the annotation alone."""
    while typing.get_origin(annotation) is Annotated:
        annotation = typing.get_args(annotation)[0]
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return [one for member in typing.get_args(annotation) for one in _members(member)]
    return [annotation]


def _class_of(annotation: Any) -> Any:
    return typing.get_origin(annotation) or annotation


def _is_a(value: object, kind: Any) -> bool:
    """Say whether a value is of an annotated type, as far as that can be asked."""
    try:
        return isinstance(value, kind)
    except TypeError:  # Any, literals, typed dicts
        return False


def _is(value: object, *kinds: type) -> bool:
    return isinstance(value, kinds)


def _name(value: object) -> str:
    return type(value).__name__
