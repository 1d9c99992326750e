"""The `Run` that `ctx.submit` returns. An outage during its `result()` must not fail the task that waits there."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from typing import Any, Final, TypeVar, cast

from flowfabric.client.following import follow_by_polling
from flowfabric.client.run import Run
from flowfabric.client.submittable import Submittable
from flowfabric.contract.backend import Stores
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.manifest import Repeatable
from flowfabric.contract.operations import OPERATIONS
from flowfabric.worker.attempt import Attempt, Remote

Value = TypeVar("Value")


class _LastingStores(Remote):
    """Repeats reads and cancels through outages while the task runs. A signal or a rerun could count twice."""

    def __init__(self, run: Attempt) -> None:
        super().__init__(self._send)
        self._run: Final = run

    def _send(self, name: str, command: object) -> Awaitable[Any]:
        operation, run = OPERATIONS[name], self._run
        call = getattr(getattr(run.stores, operation.concept), operation.verb)
        is_sent_once = run.ended or operation.repeatable not in (Repeatable.READ, Repeatable.NATURAL)
        return call(command) if is_sent_once else run.held.persist(call, command)

    async def now_ms(self) -> int:
        """Estimate the store's time."""
        return self._run.held.store_now_ms()


def handle_of(run: Attempt, submitted: ExecutionId, task: Submittable[Value]) -> Run[Value]:
    """Return the handle of a run that a task has submitted."""
    stores = cast("Stores", _LastingStores(run))
    return Run(stores, partial(follow_by_polling, stores), submitted, task=task)
