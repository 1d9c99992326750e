"""Commands from JSON values, by the names of their fields: for the command line and assistants, who have no request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

import msgspec

from flowfabric.contract import wire
from flowfabric.contract.manifest import Operation, Route


def route_of(operation: Operation, names: Mapping[str, Any]) -> Route | None:
    """Return the first route of which all path fields are given."""
    return next((route for route in operation.routes if all(name in names for name in route.fields)), None)


def command_of(operation: Operation, route: Route, values: Mapping[str, Any]) -> Any:
    """Build a command as the server does from a request by this route. Raises what decoding refuses."""
    path = {name: str(values[name]) for name in route.fields}
    rest = {name: value for name, value in values.items() if name not in path}
    if route.method == "GET":
        query = [(name, _query_text(each)) for name, value in rest.items() for each in _query_values(value)]
        return wire.decode_command(operation, path=path, query=query, body=b"")
    return wire.decode_command(operation, path=path, query=(), body=msgspec.json.encode(rest))


def _query_values(value: Any) -> Sequence[Any]:
    """A query repeats a name for each item of a list, and has no null."""
    if isinstance(value, list | tuple):
        return cast("Sequence[Any]", value)
    return () if value is None else (value,)


def _query_text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
