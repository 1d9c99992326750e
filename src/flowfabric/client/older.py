"""Talking to servers of earlier versions, which refuse fields that they do not know.

A server says in its capabilities which fields it takes that an earlier one would refuse. What it can do without is left
out for one that does not; a field that would change the outcome is sent, and its refusal tells the caller.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from flowfabric.contract.backend import DISPENSABLE, Capabilities
from flowfabric.contract.errors import FlowFabricError, MethodNotAllowed, RouteNotFound
from flowfabric.contract.execution import ExecutionCreateMany
from flowfabric.contract.field_types import fields_of
from flowfabric.contract.flow import FlowCall, FlowCreate

LEARN_AGAIN_S: Final = 60.0
"""A server that lacked a field is asked again after so long: it may have been upgraded."""


_PARTS: Final[Mapping[type[msgspec.Struct], str]] = {
    ExecutionCreateMany: "executions",
    FlowCall: "members",
    FlowCreate: "members",
}
"""Commands that hold others, and where."""


def wants(command: msgspec.Struct) -> tuple[str, ...]:
    """Return the fields that this command uses and an earlier server may not know, by their names in capabilities."""
    found = _dispensable_fields_of(command)
    where = _PARTS.get(type(command))
    if where is not None:
        found = tuple(
            dict.fromkeys(
                (*found, *(name for part in getattr(command, where) for name in _dispensable_fields_of(part)))
            )
        )
    return found


def _dispensable_fields_of(command: msgspec.Struct) -> tuple[str, ...]:
    kind: type[msgspec.Struct] = type(command)
    return tuple(f"{kind.__name__}.{name}" for name in DISPENSABLE.get(kind, ()) if getattr(command, name))


def explain_older(error: FlowFabricError, what: str, url: str) -> FlowFabricError:
    """Say why a server refuses what every server of this version knows."""
    if isinstance(error, (RouteNotFound, MethodNotAllowed)):
        message = f"{url} does not know {what}: it is of an earlier version, or this is not its whole address"
    elif error.message.startswith("unknown field"):
        message = f"{error.message}: {url} is of an earlier version, which does not know it; upgrade it first"
    else:
        return error
    return type(error)(message, **error.details)


def without_unknown(command: msgspec.Struct, capabilities: Capabilities) -> msgspec.Struct:
    """Leave out what the server would refuse and can do without."""
    unknown = set(wants(command)).difference(capabilities.accepts)
    if not unknown:
        return command
    kind = type(command)
    changed = {
        each.name: each.default for each in fields_of(kind) if f"{kind.__name__}.{each.name}" in unknown
    }
    where = _PARTS.get(type(command))
    if where is not None:
        changed[where] = tuple(without_unknown(part, capabilities) for part in getattr(command, where))
    return msgspec.structs.replace(command, **changed)
