"""`flowfabric submit --help-task`: a task's description and arguments."""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.contract import ids
from flowfabric.contract.worker import TaskRead
from flowfabric.telemetry.printable import printable

_WORDS: Final = {
    "string": "text",
    "boolean": "true or false",
    "array": "a list",
    "object": "an object",
    "null": "null",
}


async def show_task(session: Session, kind: str, namespace: str) -> None:
    """Print what workers published about a task."""
    client = await session.client()
    task = await client.stores.worker.read_task(
        TaskRead(namespace=ids.Namespace(namespace), kind=ids.Kind(kind))
    )
    if session.as_json:
        output.document(task)
        return
    output.line(printable(f"{task.kind}: {task.about}" if task.about else task.kind))
    if not task.input_schema:
        output.note("its worker does not say what it takes")
        return
    schema: dict[str, Any] = msgspec.json.decode(task.input_schema)
    required, types = schema.get("required", ()), schema.get("$defs", {})
    rows = [
        (
            name,
            type_word(of, types),
            "required" if name in required else f"default {written(of.get('default'))}",
        )
        for name, of in schema.get("properties", {}).items()
    ]
    widths = [max((len(row[column]) for row in rows), default=0) for column in (0, 1)]
    for name, word, when in rows:
        output.line(printable(f"  {name:{widths[0]}}  {word:{widths[1]}}  {when}"))
    example = {name: schema["properties"][name].get("examples", ["..."])[0] for name in required}
    output.note(printable(f"flowfabric submit {task.kind} --input '{written(example)}'"))


def written(value: object) -> str:
    """Write a value as people type it."""
    return json.dumps(value, ensure_ascii=False)


def type_word(schema: dict[str, Any], types: dict[str, Any]) -> str:
    """Name what a schema lets through, in a word or a few."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        inner = types.get(name, {})
        return type_word(inner, types) if "enum" in inner else name
    if "enum" in schema:
        return " or ".join(map(written, schema["enum"]))
    if "anyOf" in schema:
        return " or ".join(type_word(each, types) for each in schema["anyOf"])
    kind = schema.get("type", "anything")
    if kind == "array" and isinstance(schema.get("items"), dict):
        return f"a list of {type_word(schema['items'], types)}"
    if kind == "string" and "format" in schema:
        return str(schema["format"])
    return _WORDS.get(kind, str(kind))
