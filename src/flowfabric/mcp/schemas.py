"""JSON schemas for the inputs of tools."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, cast

from pydantic import PydanticUserError, TypeAdapter, ValidationError, WithJsonSchema, WrapValidator

from flowfabric.client.models import message_of
from flowfabric.client.values import TypedDecoder, encode_json
from flowfabric.worker.describing import input_schema


def inline_references(schema: Any, schemas: Mapping[str, Any]) -> Any:
    """Put what a schema refers to in its place: that of a tool stands alone."""
    if isinstance(schema, list):
        return [inline_references(each, schemas) for each in cast("list[Any]", schema)]
    if not isinstance(schema, dict):
        return schema
    known = cast("dict[str, Any]", schema)
    if "$ref" in known:
        return inline_references(schemas[known["$ref"].rpartition("/")[2]], schemas)
    return {name: inline_references(each, schemas) for name, each in known.items()}


def annotate_for_pydantic(annotation: Any) -> Any:
    """Return a type that the MCP server can describe. The submit checks one that pydantic does not know."""
    try:
        TypeAdapter(annotation).json_schema()
    except PydanticUserError:
        whole = input_schema({"value": annotation}, {}, takes_more=False)
        try:
            schema: dict[str, Any] = inline_references(whole["properties"]["value"], whole.get("$defs", {}))
        except RecursionError:  # the type contains itself
            schema = {}
        return Annotated[Any, WithJsonSchema(schema)]
    has_models = TypedDecoder(annotation, "an argument of a tool").has_models
    return Annotated[annotation, WrapValidator(_check_only)] if has_models else annotation


def find_violation(adapters: Mapping[str, TypeAdapter[Any]], arguments: Mapping[str, Any]) -> str | None:
    """Say which argument its tool's schema does not allow. A submit does not check pydantic's constraints."""
    for name, adapter in adapters.items():
        if name in arguments:
            try:
                adapter.validate_json(encode_json(arguments[name]))
            except ValidationError as error:
                return f"argument {name}: {message_of(error)}"
    return None


def _check_only(plain: Any, validate: Callable[[Any], Any]) -> Any:
    """Submit the JSON of the client. That of a model has all fields set, and is validated twice."""
    validate(plain)
    return plain
