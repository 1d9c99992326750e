"""A timer that is due soon by a server's own clock, however busy the machine is."""

from __future__ import annotations

from flowfabric.contract.execution import ExecutionCancel
from flowfabric.contract.states import CancelSource


async def delay_briefly(store, create):
    """Create a delayed run; return its id, its instant, and a look at the timers from before that instant."""
    for delay_ms in (80, 800, 8_000):
        due_ms = await store.now_ms() + delay_ms
        execution_id = await create(delay_until_ms=due_ms)
        if (batch := await store.timers.read_due(10)).now_ms < due_ms:
            return execution_id, due_ms, batch
        await store.execution.cancel(
            ExecutionCancel(execution_id=execution_id, source=CancelSource.OPERATOR_OVERRIDE, reason="late")
        )
    raise AssertionError("the store takes seconds for two calls")
