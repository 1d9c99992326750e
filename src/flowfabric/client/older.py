"""Talking to servers of earlier versions, which refuse fields that they do not know.

A server says in its capabilities which fields it takes that an earlier one would refuse. What it can do without is left
out for one that does not; a field that would change the outcome is sent, and its refusal tells the caller.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from flowfabric.contract.backend import ACCEPTED, DISPENSABLE, Capabilities
from flowfabric.contract.errors import FlowFabricError, MethodNotAllowed, RouteNotFound
from flowfabric.contract.execution import ExecutionCreateMany
from flowfabric.contract.field_types import fields_of
from flowfabric.contract.flow import FlowCall, FlowCreate
from flowfabric.contract.payloads import Fence
from flowfabric.contract.step import StepsStore

LEARN_AGAIN_S: Final = 60.0
"""A server that lacked a field is asked again after so long: it may have been upgraded."""
LEASES_KNOWN_MAX: Final = 10_000

_PARTS: Final[Mapping[type[msgspec.Struct], str]] = {
    ExecutionCreateMany: "executions",
    FlowCall: "members",
    FlowCreate: "members",
    StepsStore: "steps",
}
"""Commands that hold others, and where."""


def wants(command: msgspec.Struct) -> set[str]:
    """Return the fields that this command uses and an earlier server may not know, by their names in capabilities."""
    where = _PARTS.get(type(command))
    parts: tuple[Any, ...] = (
        command,
        getattr(command, "fence", None),
        *(getattr(command, where) if where else ()),
    )
    return {
        f"{part.__class__.__name__}.{name}"
        for part in parts
        for name in DISPENSABLE.get(part.__class__, ())
        if getattr(part, name)
    }


def explain_older(error: FlowFabricError, what: str, url: str) -> FlowFabricError:
    """Say why a server refuses what every server of this version knows."""
    if isinstance(error, (RouteNotFound, MethodNotAllowed)):
        message = f"{url} does not know {what}: it is of an earlier version, or this is not its whole address"
    elif error.message.startswith("unknown field"):
        message = f"{error.message}: {url} is of an earlier version, which does not know it; upgrade it first"
    else:
        return error
    return type(error)(message, **error.details)


def without_refused(
    capabilities: Capabilities | None, command: msgspec.Struct, error: FlowFabricError
) -> Capabilities | None:
    """Return the capabilities without the command's dispensable field that an error names, if it names one."""
    field = str(error.details.get("field")).rpartition(".")[2]
    refused = {name for name in wants(command) if name.endswith(f".{field}")}
    if capabilities is None or not refused or not error.message.startswith("unknown field"):
        return None
    return msgspec.structs.replace(
        capabilities, accepts=tuple(each for each in capabilities.accepts if each not in refused)
    )


class Fitter:
    """Fits the commands of one client to its servers."""

    def __init__(self) -> None:
        self._unnumbered: Final[dict[str | None, None]] = {}
        """Leases of which a write went out without its number. A newer server would take that one for lost."""

    def fit(self, command: msgspec.Struct, capabilities: Capabilities) -> msgspec.Struct:
        """Leave out the dispensable fields that a server would refuse or misread."""
        fence: Fence | None = getattr(command, "fence", None)
        if fence is not None and (fence.write or fence.after):
            if "Fence.write" not in capabilities.accepts or "Fence.after" not in capabilities.accepts:
                self._unnumbered[fence.lease_id] = None
                if len(self._unnumbered) > LEASES_KNOWN_MAX:
                    del self._unnumbered[next(iter(self._unnumbered))]
            if fence.lease_id in self._unnumbered:
                command = msgspec.structs.replace(
                    command, fence=msgspec.structs.replace(fence, write=0, after="")
                )
        return command if capabilities.accepts == ACCEPTED else without_unknown(command, capabilities)


def without_unknown(command: msgspec.Struct, capabilities: Capabilities) -> msgspec.Struct:
    """Leave out what the server would refuse and can do without."""
    unknown = wants(command).difference(capabilities.accepts)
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
