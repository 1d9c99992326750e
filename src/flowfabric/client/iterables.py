"""Fields of the type `Iterable`, as in the messages of OpenAI's and Anthropic's clients.

pydantic decodes one as an iterator that can be read once. For `str | Iterable[Part]` it also makes one of a text.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, cast

from flowfabric.client.models import as_model


def has_iterables(schema: object) -> bool:
    """Say whether a core schema of pydantic makes iterators."""
    waiting: list[Any] = [schema]
    seen: set[int] = set()
    while waiting:
        if id(each := waiting.pop()) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, dict):
            node = cast("dict[str, object]", each)
            if isinstance(kind := node.get("type"), str) and kind == "generator":
                return True
            waiting += node.values()
        elif isinstance(each, list | tuple):
            waiting += cast("list[Any]", each)
    return False


def without_iterators(value: Any, plain: object) -> Any:
    """Replace the iterators in a decoded value by lists, or by the text or object that its plain JSON has there.

    Raises: pydantic's `ValidationError` for an item that does not fit.
    """
    if isinstance(value, Iterator):
        if isinstance(plain, str | dict):
            return cast("Any", plain)
        value = [*cast("Iterator[Any]", value)]
    kind: Any = value.__class__
    named = cast("dict[Any, Any]", plain) if isinstance(plain, dict) else {}
    if kind in (list, tuple):
        places = dict(enumerate(cast("list[Any]", plain))) if isinstance(plain, list) else {}
        parts = [without_iterators(part, places.get(at)) for at, part in enumerate(value)]
        return parts if kind is list else tuple(parts)
    if kind is dict:
        return {
            key: without_iterators(part, named.get(key, named.get(str(key)))) for key, part in value.items()
        }
    for name, key in _keys_of(kind).items():
        if hasattr(value, name):
            part = cast("Any", plain) if key is None else named.get(key, named.get(name))
            object.__setattr__(value, name, without_iterators(getattr(value, name), part))
    return value


def _keys_of(kind: Any) -> dict[str, str | None]:
    """Return the fields of a model or dataclass with their names in JSON. The field of a root model has none."""
    if as_model(kind) is None:
        return (
            {each.name: each.name for each in dataclasses.fields(kind)}
            if dataclasses.is_dataclass(kind)
            else {}
        )
    if kind.__pydantic_root_model__:
        return {"root": None}
    return {name: field.serialization_alias or name for name, field in kind.model_fields.items()}
