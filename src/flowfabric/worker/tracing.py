"""The trace that a run was created under: its wait, each run of its handler, and the report of how that ended.

Without a tracer provider the trace is only passed on, to whatever the handler calls or submits.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from flowfabric.contract.attempt import AttemptDescribe
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.lease import Lease
from flowfabric.telemetry import trace
from flowfabric.worker.errors import PauseRequested


def span_of(lease: Lease) -> AbstractContextManager[Any]:
    """Return a context manager that makes the span of this run of the handler the current one."""
    if not trace.is_on():
        return trace.continue_trace(lease.traceparent)
    return trace.span(
        f"task {lease.kind}",
        role="consumer",
        parent=lease.traceparent,
        attributes=_attributes(lease),
        harmless=(PauseRequested,),
    )


def reporting(lease: Lease) -> AbstractContextManager[Any]:
    """Return a context manager in which the server's operations belong to the run's trace."""
    return trace.continue_trace(lease.traceparent if trace.is_on() else None)


async def record_wait(stores: Stores, lease: Lease) -> None:
    """Record how long the run had waited for this attempt: since its creation, or since the attempt before."""
    if lease.traceparent is None or lease.resumed or not trace.is_on():
        return
    since_ms = lease.created_at_ms
    if lease.attempt_index > 0:
        earlier = AttemptDescribe(execution_id=lease.execution_id, attempt_index=lease.attempt_index - 1)
        try:
            since_ms = (await stores.attempt.describe(earlier)).ended_at_ms or lease.granted_at_ms
        except FlowFabricError:
            return  # a trace is worth no more than one try
    trace.tell(f"wait {lease.kind}", lease.traceparent, since_ms, lease.granted_at_ms, _attributes(lease))


def _attributes(lease: Lease) -> dict[str, trace.Attribute]:
    return {
        "flowfabric.execution_id": lease.execution_id,
        "flowfabric.attempt": lease.attempt_index,
        "flowfabric.lane": lease.lane,
    }
