"""Rows of SQLModel: pydantic models with `table=True`. They are not validated, and a commit expires their fields."""

from __future__ import annotations

import sys
import typing
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any, cast

import msgspec

from flowfabric.client.models import SCALARS, adapter_of, as_model, models_in


def restore_types(annotation: Any, value: Any) -> Any:
    """Give the fields of all rows in a decoded value their types: a time or a `Decimal` has come as text.

    Validators do not run, and a field that does not fit stays as it is. Both hold for a new row, too.
    """
    for row in _rows_in(annotation, value):
        for name, adapter in _adapters(row.__class__).items():
            with suppress(KeyError, ValueError):
                if name in row.model_fields_set:
                    setattr(row, name, adapter.validate_json(msgspec.json.encode(vars(row)[name])))
    return value


def check_loaded(model: Any) -> None:
    """Refuse a model that is or holds a row with expired fields: its JSON would lack them.

    Raises: ValueError.
    """
    for row in _rows_in(model.__class__, model):
        kind, state = row.__class__, getattr(row, "_sa_instance_state", None)
        if state is not None and (expired := state.expired_attributes & kind.model_fields.keys()):
            raise ValueError(
                f"`{kind.__name__}.{min(expired)}` is expired, and would be missing: call session.refresh(row) "
                "after the commit, or open the session with expire_on_commit=False"
            )


def _rows_in(annotation: Any, value: Any) -> Iterator[Any]:
    waiting = [value] if "sqlmodel" in sys.modules and _has_rows(annotation) else []
    while waiting:
        parts: Any = waiting.pop()
        if (kind := as_model(parts.__class__)) is not None:
            if kind.model_config.get("table"):
                yield parts
            parts = [parts.__dict__.get(name) for name in kind.model_fields]
        elif isinstance(parts, dict):
            parts = [*cast("dict[Any, Any]", parts).values()]
        if isinstance(parts, list | tuple):
            waiting += [part for part in cast("list[Any]", parts) if type(part) not in SCALARS]


def _has_rows(annotation: Any) -> bool:
    model = as_model(annotation)
    if model is None:
        return any(map(_has_rows, typing.get_args(annotation)))
    return any(cast("Any", kind).model_config.get("table") for kind in (model, *models_in(model)))


@cache
def _adapters(kind: Any) -> dict[str, Any]:
    found = {name: adapter_of(field.annotation) for name, field in kind.model_fields.items()}
    return {name: adapter for name, adapter in found.items() if adapter is not None}
