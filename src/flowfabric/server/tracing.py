"""The caller's trace: spans of operations lie below it, and what a request creates belongs to it.

It is named by the `traceparent` header, and in a batch by the call itself or else by that header.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import msgspec

from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import ExecutionCreate, ExecutionCreateMany
from flowfabric.contract.flow import FlowCreate
from flowfabric.telemetry import trace


def span(name: str, path: str, caller: str | None) -> AbstractContextManager[Any]:
    """Open the span of a call of an operation, below the caller's own."""
    return trace.span(name, role="server", parent=caller or None, attributes={"op": name, "http.route": path})


def attach_trace(command: Any, caller: str | None) -> Any:
    """Let what a command creates belong to the caller's trace, or else to the current span's.

    A command may name another. A malformed trace of the caller counts as none, because whoever sends the header may
    not know of it.
    """
    if not isinstance(command, ExecutionCreate | ExecutionCreateMany | FlowCreate):
        return command
    try:
        ids.check_traceparent(caller or "")
    except InvalidInput:
        caller = trace.current_traceparent()
    if caller is None:
        return command
    if not isinstance(command, ExecutionCreateMany):
        return _in_trace(command, caller)
    executions = tuple(_in_trace(item, caller) for item in command.executions)
    return msgspec.structs.replace(command, executions=executions)


def _in_trace(command: ExecutionCreate | FlowCreate, caller: str) -> ExecutionCreate | FlowCreate:
    if command.traceparent is not None:
        return command
    return msgspec.structs.replace(command, traceparent=caller)
