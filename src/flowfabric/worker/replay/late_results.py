"""Results that are stored also after a cancel: that of a step's thread, and one that only waits for its report."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.step import StepDone
from flowfabric.worker.errors import HandlerError
from flowfabric.worker.steps import Steps

Value = TypeVar("Value")
Result = Callable[[], Awaitable[object]]


async def run_in_thread(steps: Steps, name: str, started_at_ms: int, call: Callable[[], Value]) -> Value:
    """Run a step's plain function, and return its result."""
    thread = steps.run.in_thread(call)
    try:
        return await thread.result()
    except asyncio.CancelledError:
        store_late(steps, name, started_at_ms, call, lambda: thread.future)
        raise


def store_late(steps: Steps, name: str, started_at_ms: int, call: object, result: Result) -> None:
    """Store the result of a step that its handler has cancelled. A later request for the step gets it."""
    if steps.run.why_cancelled is None:
        steps.running += 1
        steps.late[name] = asyncio.ensure_future(_store(steps, name, started_at_ms, call, result))
        steps.late[name].add_done_callback(lambda _: steps.late.pop(name))


async def _store(steps: Steps, name: str, started_at_ms: int, call: object, result: Result) -> None:
    try:
        value = await result()
    except BaseException:  # it runs again, and raises to its caller then
        steps.drop("")
        return
    with suppress(FlowFabricError, HandlerError):  # as above
        payload = await steps.succeed(name, started_at_ms, value, call)
        steps.unseen.add(StepDone(name=name, payload=payload, started_at_ms=started_at_ms))
