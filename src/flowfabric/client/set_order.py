"""JSON with the same bytes in every process. Sets of text come in another order in each, so they are sorted.

Approvals, idempotency keys, calls and frames compare such bytes with stored ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, cast

import msgspec

from flowfabric.client import models
from flowfabric.client.values import encode_json

_SETS: Final = (set, frozenset)
_Parts = Mapping[str, Any] | Collection[Any]


def encode_in_order(value: object, *, whole: bool = True, by_value: bool = False) -> bytes:
    """Do `encode_json`, and sort the sets.

    Sets are sorted by their JSON, and numbers keep their order, which is the same in every process. With `by_value`
    all sets outside of pydantic models are sorted as Python does: stored approvals have that order.
    """
    data = encode_json(value, whole=whole)
    if b"[" not in data or not _has_set(value):
        return data
    return msgspec.json.encode(_in_order(value, msgspec.json.decode(data), by_value=by_value))


def stable_order(items: Iterable[Any]) -> list[int] | None:
    """Return the positions of a set's members in an order that every process finds; None if their own is such."""
    members = [*items] if isinstance(items, _SETS) else []
    if not _are_numbers(members):
        with suppress(ValueError):  # they are refused as arguments
            return sorted(range(len(members)), key=[*map(encode_in_order, members)].__getitem__)
    return None


def _are_numbers(members: list[Any]) -> bool:
    return all(isinstance(each, int | float) for each in members)


def _parts_of(value: Any) -> _Parts:
    """Return the parts of a value: by their names in JSON, or in its order."""
    if isinstance(value, dict):
        return cast("dict[Any, Any]", value).values()
    if isinstance(value, (list, tuple, *_SETS)):
        return cast("Collection[Any]", value)
    if models.as_model(value.__class__) is not None:
        return models.written_fields(value)
    if isinstance(value, msgspec.Struct):
        fields = dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
        return fields.values() if value.__struct_config__.array_like else fields
    return models.fields_of(value) or ()


def _has_set(value: Any) -> bool:
    waiting: list[Any] = [value]
    while waiting:
        if isinstance(each := waiting.pop(), _SETS):
            return True
        parts = _parts_of(each)
        values = cast("Collection[Any]", parts.values() if isinstance(parts, dict) else parts)
        if not models.SCALARS.issuperset(map(type, values)):
            waiting += [part for part in values if type(part) not in models.SCALARS]
    return False


def _in_order(value: Any, plain: Any, *, by_value: bool) -> Any:
    """Sort the lists in the JSON of a value that were sets."""
    if not isinstance(plain, dict | list):
        return plain
    written, parts = cast("Any", plain), _parts_of(value)
    by_value = by_value and models.as_model(value.__class__) is None
    if isinstance(parts, dict):
        named = cast("dict[str, Any]", parts)
        if models.ROOT in named:
            return _in_order(named[models.ROOT], written, by_value=by_value)
        pairs = [(name, part) for name, part in named.items() if isinstance(plain, dict) and name in plain]
    else:
        places = written if isinstance(plain, dict) else range(len(written))
        pairs = [*zip(places, parts, strict=True)] if len(parts) == len(written) else []
    for place, part in pairs:
        written[place] = _in_order(part, written[place], by_value=by_value)
    if not isinstance(value, _SETS) or not isinstance(plain, list):
        return written
    return _sort_members([*parts], written, by_value=by_value)


def _sort_members(members: list[Any], written: list[Any], *, by_value: bool) -> list[Any]:
    if not by_value and _are_numbers(members):
        return written
    keys = members if by_value and not any(isinstance(each, _SETS) for each in members) else written
    try:
        return [written[at] for at in sorted(range(len(keys)), key=keys.__getitem__)]
    except TypeError:
        return sorted(written, key=msgspec.json.encode)
