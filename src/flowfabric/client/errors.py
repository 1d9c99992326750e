"""How a run can end other than well, as exceptions for whoever waits for its result.

The codes are the client's own: no server answers with them. Refusals of operations are in `flowfabric.contract.errors`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from flowfabric.contract.errors import Detail, FlowFabricError
from flowfabric.contract.states import FailureClass


class RunEnded(FlowFabricError, code="run_ended", status=409):
    """The run ended without a result."""

    def __init__(self, message: str | None = None, *, execution_id: str = "", **details: Detail) -> None:
        super().__init__(message, execution_id=execution_id, **details)
        self.execution_id: str = execution_id


class TaskFailed(RunEnded, code="task_failed"):
    """The task failed and no retry is left."""

    def __init__(
        self,
        message: str | None = None,
        *,
        execution_id: str = "",
        failure_class: str = FailureClass.TRANSIENT.value,
        category: str = "",
        **details: Detail,
    ) -> None:
        super().__init__(
            message,
            execution_id=execution_id,
            failure_class=failure_class,
            category=category,
            **details,
        )
        self.failure_class: FailureClass = FailureClass(failure_class)
        """Decides about retries."""
        self.category: str = category
        """A label, such as the exception's kind."""

    def __str__(self) -> str:
        return f"{self.code} ({self.failure_class.value}/{self.category}): {self.message}"


class TaskCancelled(RunEnded, code="task_cancelled"):
    """The task was cancelled."""


class TaskExpired(RunEnded, code="task_expired"):
    """The task ran out of time: its deadline passed."""


class TaskSkipped(RunEnded, code="task_skipped"):
    """The task was skipped: what it depended on cannot happen any more."""


class ResultTimeout(FlowFabricError, TimeoutError, code="result_timeout", status=504, retryable=True):
    """The run did not end in the time given. It goes on: ask for its result again, or cancel it."""


class SubmitManyFailed(ExceptionGroup[FlowFabricError]):
    """Some items of a batch were not submitted.

    `.runs` has one entry per item in the order given: the run, or None where there is none. The exceptions carry the
    item's index in `details["index"]`. The last one may be what kept all from there on from being sent, or answered.
    """

    runs: Sequence[Any] = ()

    def derive(self, excs: Sequence[FlowFabricError], /) -> SubmitManyFailed:  # pyright: ignore[reportIncompatibleMethodOverride] -- the base is generic over any exception
        """Make the group that `except*` and `split` ask for, with the same runs."""
        group = SubmitManyFailed(self.message, excs)
        group.runs = self.runs
        return group
