"""Whether an input fits what workers published about its task, so that a mistake is found before work is submitted.

What must stay true: only what no handler of these types takes is refused. Models of pydantic read text as numbers, and
more, so their fields are not checked; their schemas have a title for each field.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from flowfabric.cli import output
from flowfabric.cli.command import Session
from flowfabric.cli.known import suggest
from flowfabric.contract import ids
from flowfabric.contract.errors import Misuse, Refused
from flowfabric.contract.ids import clip
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.transient import is_unanswered
from flowfabric.contract.worker import TaskRead
from flowfabric.telemetry.printable import printable

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

_KINDS: Final[Mapping[str, tuple[type, ...]]] = {
    "string": (str,),
    "boolean": (bool,),
    "null": (type(None),),
    "array": (list,),
    "object": (dict,),
    "number": (int, float),
    "integer": (int,),
}
_WORDS: Final = {
    "string": "text",
    "boolean": "true or false",
    "array": "a list",
    "object": "an object",
    "null": "null",
}


async def check_fits(
    client: Client, namespace: str, kind: str, payload: Payload, option: str
) -> dict[str, str]:
    """Refuse an input that the task does not take, as far as that is published; return the tags of shown arguments.

    Raises: `Misuse` naming the argument.
    """
    from flowfabric.client.submitting import SHOW_KEYWORD, argument_tags

    if payload.content_type != JSON_CONTENT_TYPE:
        return {}
    command = TaskRead(namespace=ids.Namespace(namespace), kind=ids.Kind(kind))
    try:
        task = await client.stores.worker.read_task(command)
    except Refused as error:
        if is_unanswered(error):
            raise
        # The task is unpublished, or hidden from this token.
        return {}
    if not task.input_schema:
        return {}
    schema: dict[str, Any] = msgspec.json.decode(task.input_schema)
    value = msgspec.json.decode(payload.data)
    wrong = misfit({} if value is None else value, schema, schema.get("$defs", {}), "")
    if wrong is not None:
        raise Misuse(
            f"{option} does not fit {kind}: {wrong}",
            next=f"`flowfabric submit --help-task {kind}` shows what it takes; --unchecked is for a version to come",
        )
    arguments = cast("dict[str, object]", value) if isinstance(value, dict) else {}
    return argument_tags(schema.get(SHOW_KEYWORD, ()), arguments)


def misfit(value: Any, schema: dict[str, Any], types: dict[str, Any], where: str) -> str | None:
    """Say what of a value a schema does not let through; None: nothing."""
    if "$ref" in schema:
        return misfit(value, types.get(schema["$ref"].rpartition("/")[2], {}), types, where)
    if "anyOf" in schema:
        found = [misfit(value, each, types, where) for each in schema["anyOf"]]
        return None if None in found else _mismatch(value, schema, types, where)
    if "enum" in schema:
        return None if value in schema["enum"] else _mismatch(value, schema, types, where)
    kind = schema.get("type")
    fields: dict[str, Any] = schema.get("properties", {})
    is_read_otherwise = "format" in schema or ("title" in schema and kind != "object")
    if is_read_otherwise or any("title" in each for each in fields.values()):
        return None
    if not isinstance(kind, str) or kind not in _KINDS:
        return None
    if not _is_of(value, kind):
        return _mismatch(value, schema, types, where)
    if kind == "object" and (wrong := _names(value, schema, where)) is not None:
        return wrong
    for at, each, of in _parts(value, schema, where):
        if (
            isinstance(of, dict)
            and (wrong := misfit(each, cast("dict[str, Any]", of), types, at)) is not None
        ):
            return wrong
    return None


def _is_of(value: Any, kind: str) -> bool:
    if isinstance(value, bool):
        return kind == "boolean"
    return isinstance(value, _KINDS[kind]) or (
        kind == "integer" and isinstance(value, float) and value.is_integer()
    )


def _parts(value: Any, schema: dict[str, Any], where: str) -> Iterator[tuple[str, Any, Any]]:
    """Yield what a list or an object holds: where, the value, and the schema for it if there is one."""
    match schema["type"]:
        case "array":
            for at, each in enumerate(value):
                yield f"{where}[{at}]", each, schema.get("items")
        case "object":
            fields, rest = schema.get("properties", {}), schema.get("additionalProperties")
            for name, each in value.items():
                yield f"{where}.{name}" if where else name, each, fields.get(name, rest)
        case _:
            return


def _names(value: dict[str, Any], schema: dict[str, Any], where: str) -> str | None:
    known = schema.get("properties", {})
    inside = f" in {where}" if where else ""
    if schema.get("additionalProperties") is False:
        for name in value:
            if name not in known:
                takes = ", ".join(known) or "nothing"
                return f"there is no {name}{inside}{suggest(name, known) or f'; it takes {takes}'}"
    missing = [name for name in schema.get("required", ()) if name not in value]
    return f"it lacks {', '.join(missing)}{inside}" if missing else None


def _mismatch(value: Any, schema: dict[str, Any], types: dict[str, Any], where: str) -> str:
    return f"{where or 'it'} is {clip(_json_text(value))}, and should be {type_word(schema, types)}"


# `submit --help-task` --------------------------------------------------------------------------------------------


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
            "required" if name in required else f"default {_json_text(of.get('default'))}",
        )
        for name, of in schema.get("properties", {}).items()
    ]
    widths = [max((len(row[column]) for row in rows), default=0) for column in (0, 1)]
    for name, word, when in rows:
        output.line(printable(f"  {name:{widths[0]}}  {word:{widths[1]}}  {when}"))
    example = {name: schema["properties"][name].get("examples", ["..."])[0] for name in required}
    output.note(printable(f"flowfabric submit {task.kind} --input '{_json_text(example)}'"))


def _json_text(value: object) -> str:
    """Write a value as people type it."""
    return json.dumps(value, ensure_ascii=False)


def type_word(schema: dict[str, Any], types: dict[str, Any]) -> str:
    """Name what a schema lets through, in a word or a few."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        inner = types.get(name, {})
        return type_word(inner, types) if "enum" in inner else name
    if "enum" in schema:
        return " or ".join(map(_json_text, schema["enum"]))
    if "anyOf" in schema:
        return " or ".join(type_word(each, types) for each in schema["anyOf"])
    kind = schema.get("type", "anything")
    if kind == "array" and isinstance(schema.get("items"), dict):
        return f"a list of {type_word(schema['items'], types)}"
    if kind == "string" and "format" in schema:
        return str(schema["format"])
    return _WORDS.get(kind, str(kind))
