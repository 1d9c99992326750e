"""JSON schemas for the inputs of tools."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, cast

from pydantic import PydanticUserError, TypeAdapter, WithJsonSchema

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
    return annotation
