"""Metrics of what workers do through this server: renewals, attempts by outcome, the time that using a grant takes;
and of refusals for lack of room.

Workers that open the store themselves count the same in their own process, so nothing is counted twice.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from time import perf_counter
from typing import Any, Final

from flowfabric.contract.errors import FlowFabricError, ResourceExhausted
from flowfabric.contract.execution import RetryScheduled
from flowfabric.contract.lease import LeaseTaken
from flowfabric.contract.states import FailureClass
from flowfabric.telemetry import metrics

Call = Callable[[Any], Coroutine[Any, Any, Any]]
POOLS: Final = ("connections", "waits", "stream_ops")
"""The server's own pools; any other is the store's."""
STORE: Final = "store"


def count_refusal(error: FlowFabricError) -> None:
    """Count an error that is answered, if it is a refusal for lack of room."""
    if isinstance(error, ResourceExhausted):
        pool = error.details.get("pool")
        metrics.no_room(pool if pool in POOLS else STORE)


def _lane(command: Any) -> str:
    fence = command.fence
    return fence.lane if fence is not None and fence.lane is not None else metrics.UNKNOWN_LANE


def _count_complete(command: Any, _reply: Any, _seconds: float) -> None:
    metrics.attempt_ended(_lane(command), "ok")


def _count_cancel(command: Any, reply: Any, _seconds: float) -> None:
    if command.fence is not None and not reply.already:
        metrics.attempt_ended(_lane(command), "cancelled")


def _count_fail(command: Any, reply: Any, _seconds: float) -> None:
    is_timeout = command.failure_class is FailureClass.TIMEOUT
    metrics.attempt_failed(
        _lane(command), is_timeout=is_timeout, is_final=not isinstance(reply, RetryScheduled)
    )


def _count_grant(_command: Any, reply: Any, seconds: float) -> None:
    if isinstance(reply, LeaseTaken):
        metrics.grant_used(reply.lease.lane, seconds)


_COUNTERS: Final[dict[str, Callable[[Any, Any, float], None]]] = {
    "lease.renew": lambda _command, _reply, _seconds: metrics.lease_renewed("ok"),
    "lease.claim_granted": _count_grant,
    "execution.complete": _count_complete,
    "execution.fail": _count_fail,
    "execution.cancel": _count_cancel,
}


def with_metrics(operation: str, call: Call) -> Call:
    """Return the call of an operation, counted if it has metrics of its own."""

    async def call_and_count(command: Any) -> Any:
        started = perf_counter()
        try:
            reply = await call(command)
        except FlowFabricError:
            if operation == "lease.renew":
                metrics.lease_renewed("error")
            raise
        _COUNTERS[operation](command, reply, perf_counter() - started)
        return reply

    return call_and_count if operation in _COUNTERS else call
