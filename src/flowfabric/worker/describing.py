"""Descriptions of a worker's tasks: the first paragraph of the docstring, and the JSON schema of the input."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from flowfabric.client import models
from flowfabric.client.submitting import SHOW_KEYWORD
from flowfabric.client.values import encode_json
from flowfabric.contract import limits
from flowfabric.contract.ids import Kind
from flowfabric.contract.worker import TaskDescription
from flowfabric.worker.task import AnyTask

SCHEMAS_BYTES_MAX = limits.BODY_SIGNAL_MAX // 2
"""Of one worker: earlier servers take a registration of 256 KiB. Schemas that do not fit are left out."""
SCHEDULE_KEYWORD = "x-schedule"
"""The schedule as the code has it. An operator's change of the schedule itself does not show here."""


def describe(tasks: Sequence[AnyTask]) -> tuple[TaskDescription, ...]:
    """Describe tasks for submitters."""
    left = SCHEMAS_BYTES_MAX
    found: list[TaskDescription] = []
    for task in tasks:
        about = (inspect.getdoc(task.function) or "").partition("\n\n")[0]
        text = " ".join(about.split()).encode("utf-8", "replace")[: limits.TASK_ABOUT_BYTES_MAX]
        signature = task.signature
        takes = input_schema(signature.annotations, signature.defaults, takes_more=signature.takes_more)
        if task.schedule is not None:
            names = ("expression", "timezone", "overlap", "catch_up")
            takes[SCHEDULE_KEYWORD] = {name: getattr(task.schedule, name) for name in names}
        schema = msgspec.json.encode(takes | ({SHOW_KEYWORD: task.show} if task.show else {}))
        if len(schema) > min(left, limits.TASK_SCHEMA_BYTES_MAX):
            schema = b""
        left -= len(schema)
        found.append(
            TaskDescription(
                kind=Kind(task.name), about=text.decode("utf-8", "ignore"), input_schema=schema.decode()
            )
        )
    return tuple(found)


def input_schema(
    annotations: dict[str, Any], defaults: dict[str, Any], *, takes_more: bool
) -> dict[str, Any]:
    """Return the JSON schema of an input with these arguments; a type that has none takes anything."""
    definitions: dict[str, Any] = {}
    properties: dict[str, Any] = {}
    for name, annotation in annotations.items():
        schema = _schema_of(annotation)
        own = schema.pop("$defs", {})
        # Two types of one name: the later one gets no schema.
        if any(definitions.get(each, own[each]) != own[each] for each in own):
            schema, own = {}, {}
        definitions |= own
        if name in defaults:
            # A default without a JSON form is left out; the argument is still optional.
            with suppress(TypeError, ValueError, RecursionError):
                schema["default"] = msgspec.json.decode(encode_json(defaults[name]))
        properties[name] = schema
    found: dict[str, Any] = {
        "type": "object",
        "properties": properties,
        "required": [name for name in annotations if name not in defaults],
        "additionalProperties": takes_more,
    }
    return found | ({"$defs": definitions} if definitions else {})


def _schema_of(annotation: Any) -> dict[str, Any]:
    try:
        return msgspec.json.schema(annotation, schema_hook=_text)
    except Exception:  # types are the program's own, and may raise anything
        adapter = models.adapter_of(annotation)
    try:
        schema: dict[str, Any] = adapter.json_schema() if adapter is not None else {}
    except Exception:  # as above
        return {}
    return schema


def _text(kind: type) -> dict[str, Any]:
    """Describe a type that arrives as text, such as a path."""
    if models.as_model(kind) is not None:
        raise TypeError("only pydantic knows it")
    return {"type": "string"}
