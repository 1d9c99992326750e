"""The plain function of an async handler's step. No cancel stops its thread, so its result is stored also after one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.step import StepDone
from flowfabric.worker.errors import HandlerError
from flowfabric.worker.steps import Steps
from flowfabric.worker.threads import StepThread

Value = TypeVar("Value")


async def run_in_thread(steps: Steps, name: str, started_at_ms: int, call: Callable[[], Value]) -> Value:
    """Run a step's plain function, and return its result."""
    thread = steps.run.in_thread(call)
    try:
        return await thread.result()
    except asyncio.CancelledError:
        if steps.run.why_cancelled is None:
            steps.running += 1
            steps.late[name] = asyncio.ensure_future(_store(steps, name, started_at_ms, call, thread))
            steps.late[name].add_done_callback(lambda _: steps.late.pop(name))
        raise


async def _store(steps: Steps, name: str, started_at_ms: int, call: object, thread: StepThread[Any]) -> None:
    try:
        value = await thread.future
    except BaseException:  # it runs again, and raises to its caller then
        steps.drop("")
        return
    with suppress(FlowFabricError, HandlerError):  # as above
        payload = await steps.succeed(name, started_at_ms, value, call)
        steps.unseen.add(StepDone(name=name, payload=payload, started_at_ms=started_at_ms))
