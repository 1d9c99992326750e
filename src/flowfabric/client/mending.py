"""Corrects decoded values that are not of their annotated types.

- SQLModel does not validate a row, that is a model with `table=True`: a time or a `Decimal` stays text.
- pydantic decodes an `Iterable` as an iterator that can be read once, also the text in `str | Iterable[Part]`. The
  messages of OpenAI's and Anthropic's clients have such fields.
- msgspec takes the `Field(...)` of a pydantic dataclass for the default itself.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, NamedTuple, cast

import msgspec

from flowfabric.client.models import SCALARS, adapter_of, as_model


class _Traits(NamedTuple):
    has_rows: bool
    has_iterables: bool


def mend(reader: Any, value: Any, read_plain: Callable[[], object]) -> Any:
    """Correct a value that a model or an adapter of pydantic has read; `read_plain` returns its plain JSON.

    Raises: pydantic's `ValidationError` for an item of an iterable that does not fit.
    """
    traits = _traits_of(reader)
    if traits.has_iterables:
        value = _without_iterators(value, read_plain())
    for row in filter(_is_row, _objects_in(value)) if traits.has_rows else ():
        _restore_types(row)
    return value


@lru_cache(maxsize=1_000)
def _traits_of(reader: Any) -> _Traits:
    """Search the core schema of a model or an adapter. It may not be built before its first value."""
    waiting: list[Any] = [reader.__pydantic_core_schema__ if as_model(reader) else reader.core_schema]
    nodes: dict[int, dict[str, Any]] = {}
    while waiting:
        if isinstance(each := waiting.pop(), list | tuple):
            waiting += cast("list[Any]", each)
        elif isinstance(each, dict) and id(node := cast("dict[str, Any]", each)) not in nodes:
            nodes[id(node)] = node
            waiting += node.values()
    models = (as_model(node.get("cls")) for node in nodes.values())
    return _Traits(
        has_rows=any(model and model.model_config.get("table") for model in models),
        has_iterables=any(node.get("type") == "generator" for node in nodes.values()),
    )


def _fields_of(kind: Any) -> dict[str, str | None]:
    """Return the fields of a class with their names in JSON. The field of a root model has none."""
    if as_model(kind) is not None:
        named = {name: field.serialization_alias or name for name, field in kind.model_fields.items()}
        return {"root": None} if kind.__pydantic_root_model__ else {**named}
    if dataclasses.is_dataclass(kind):
        return {each.name: each.name for each in dataclasses.fields(kind)}
    return {name: name for name in getattr(kind, "__struct_fields__", ())}


def _objects_in(value: Any) -> Iterator[Any]:
    """Yield a value and all its parts, except scalars. It does not look into rows: that would load their fields."""
    waiting, seen = [value], dict[int, object]()
    while waiting:
        parts: Any = waiting.pop()
        if id(parts) in seen:  # a validator may have linked a part to its parent
            continue
        yield seen.setdefault(id(parts), parts)
        if isinstance(parts, dict):
            parts = cast("dict[Any, Any]", parts).values()
        elif not isinstance(parts, list | tuple):
            parts = (
                () if _is_row(parts) else [getattr(parts, name, None) for name in _fields_of(parts.__class__)]
            )
        waiting += [part for part in cast("list[Any]", parts) if type(part) not in SCALARS]


# Rows -----------------------------------------------------------------------------------------------------------------


def check_loaded(model: Any) -> None:
    """Refuse a model that is or holds a row whose fields a commit has expired: its JSON would lack them.

    Raises: ValueError.
    """
    has_rows = "sqlmodel" in sys.modules and _traits_of(model.__class__).has_rows
    for row in filter(_is_row, _objects_in(model)) if has_rows else ():
        kind, state = row.__class__, getattr(row, "_sa_instance_state", None)
        if state is not None and (expired := state.expired_attributes & kind.model_fields.keys()):
            raise ValueError(
                f"`{kind.__name__}.{min(expired)}` is expired, and would be missing: call session.refresh(row) "
                "after the commit, or open the session with expire_on_commit=False"
            )


def _is_row(value: object) -> bool:
    return (kind := as_model(value.__class__)) is not None and bool(kind.model_config.get("table"))


def _restore_types(row: Any) -> None:
    """Validators do not run, and a field that does not fit stays as it is. Both hold for a new row, too."""
    for name, adapter in _adapters(row.__class__).items():
        with suppress(KeyError, ValueError):
            if name in row.model_fields_set:
                setattr(row, name, adapter.validate_json(msgspec.json.encode(vars(row)[name])))


@cache
def _adapters(kind: Any) -> dict[str, Any]:
    found = {name: adapter_of(field.annotation) for name, field in kind.model_fields.items()}
    return {name: adapter for name, adapter in found.items() if adapter is not None}


# Iterables ------------------------------------------------------------------------------------------------------------


def _without_iterators(value: Any, plain: object) -> Any:
    """Replace the iterators in a value by lists, or by the text or object that its plain JSON has there."""
    if isinstance(value, Iterator):
        if isinstance(plain, str | dict):
            return cast("Any", plain)
        value = [*cast("Iterator[Any]", value)]
    kind: Any = value.__class__
    named = cast("dict[Any, Any]", plain) if isinstance(plain, dict) else {}
    if kind in (list, tuple):
        places = dict(enumerate(cast("list[Any]", plain))) if isinstance(plain, list) else {}
        parts = [_without_iterators(part, places.get(at)) for at, part in enumerate(value)]
        return parts if kind is list else tuple(parts)
    if kind is dict:
        return {key: _without_iterators(part, named.get(str(key))) for key, part in value.items()}
    for name, key in () if kind in SCALARS else _fields_of(kind).items():
        part, written = (
            getattr(value, name, None),
            named.get(key, named.get(name)) if key else cast("Any", plain),
        )
        if (mended := _without_iterators(part, written)) is not part:
            object.__setattr__(value, name, mended)
    return value


# Dataclasses ----------------------------------------------------------------------------------------------------------


def is_field(default: object) -> bool:
    """Say whether a default is a `Field(...)` of pydantic."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(default, fields.FieldInfo)


def fill_defaults(value: Any) -> None:
    """Give the dataclasses in a value the defaults that their `Field(...)` stands for.

    Raises: ValueError for a missing field without one.
    """
    for each in _objects_in(value):
        names = _fields_of(each.__class__) if dataclasses.is_dataclass(each.__class__) else {}
        for name in names:
            if is_field(field := getattr(each, name, None)):
                info: Any = field
                if info.is_required():
                    raise msgspec.ValidationError(f"Object missing required field `{name}`")
                earlier = {other: getattr(each, other, None) for other in names}
                object.__setattr__(
                    each, name, info.get_default(call_default_factory=True, validated_data=earlier)
                )
