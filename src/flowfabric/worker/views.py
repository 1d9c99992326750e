"""The properties of an attempt that a handler reads: ids, counts, deadlines, and whether it should stop."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any, TypeVar

from flowfabric.contract.ids import ExecutionId, Lane
from flowfabric.contract.states import AttemptType
from flowfabric.worker.attempt import Attempt, log_fields
from flowfabric.worker.changed_steps import unique_name, watch_number
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.resources import Resources
from flowfabric.worker.steps import steps_of
from flowfabric.worker.task_output import TaskLog

Value = TypeVar("Value")


class View:
    """The attempt as contexts and claimed tasks show it."""

    __slots__ = ("_run",)

    def __init__(self, run: Attempt) -> None:
        self._run: Attempt = run

    @property
    def execution_id(self) -> ExecutionId:
        """The run's id."""
        return self._run.lease.execution_id

    @property
    def namespace(self) -> str:
        """The tenant it belongs to."""
        return self._run.lease.namespace

    @property
    def kind(self) -> str:
        """The task's name."""
        return self._run.lease.kind

    @property
    def queue(self) -> str:
        """The queue it was taken from."""
        return self._run.lease.lane

    @property
    def lane(self) -> Lane:
        """The same, by its former name."""
        return self._run.lease.lane

    @property
    def tags(self) -> dict[str, str]:
        """Its tags when it was claimed."""
        return dict(self._run.lease.tags)

    @property
    def attempt(self) -> int:
        """Which attempt this is, from 0."""
        return self._run.lease.attempt_index

    @property
    def attempt_index(self) -> int:
        """Which attempt this is, from 0."""
        return self._run.lease.attempt_index

    @property
    def attempt_type(self) -> AttemptType:
        """Why the attempt was started: initial, retry, reclaim or replay."""
        return self._run.lease.attempt_type

    @property
    def is_resumed(self) -> bool:
        """Whether this attempt ran before and asked to continue later; the task runs from its top again."""
        return self._run.is_resumed

    @property
    def retry_count(self) -> int:
        """How often the run was retried so far."""
        return self._run.lease.retry_count

    @property
    def max_retries(self) -> int:
        """How often it may be retried."""
        return self._run.lease.max_retries

    @property
    def idempotency_key(self) -> str:
        """A key that stays the same over all attempts and reruns: the run's own, else its id. See also `step_key`."""
        return self._run.lease.idempotency_key or self._run.lease.execution_id

    @property
    def fencing_token(self) -> int:
        """A number that grows whenever the run changes hands, for systems that can refuse stale writers."""
        return self._run.lease.lease_epoch

    @property
    def deadline_at_ms(self) -> int | None:
        """When the run ends as expired, on the store's clock."""
        return self._run.lease.deadline_at_ms

    @property
    def attempt_timeout_at_ms(self) -> int | None:
        """When this attempt fails as timed out, on the store's clock."""
        return self._run.lease.attempt_timeout_at_ms

    @property
    def time_left(self) -> timedelta | None:
        """How long the task may still run before the attempt's timeout or the deadline; None without either."""
        lease = self._run.lease
        ends = [at for at in (lease.attempt_timeout_at_ms, lease.deadline_at_ms) if at is not None]
        if not ends:
            return None
        return timedelta(milliseconds=max(0, min(ends) - self._run.held.store_now_ms()))

    @property
    def trace_id(self) -> str | None:
        """The trace that the run was created under, if there was one."""
        return log_fields(self._run).get("trace_id")

    @property
    def traceparent(self) -> str | None:
        """The W3C trace context that the run was created under, if there was one."""
        return self._run.lease.traceparent

    @property
    def is_cancelled(self) -> bool:
        """Whether the task should stop: cancelled by an operator, out of time, lease lost, or worker draining."""
        return self._run.why_cancelled is not None

    @property
    def cancel_reason(self) -> str | None:
        """Why the task should stop, for example `cancelled`, `attempt_timeout`, `lease_expired`, `draining`."""
        return self._run.reason_for_task

    @property
    def is_lease_healthy(self) -> bool:
        """Whether the lease is held and its renewals get through in time."""
        return self._run.held.is_healthy

    @property
    def consecutive_renewal_failures(self) -> int:
        """How many renewals in a row did not get through."""
        return self._run.held.failures

    @property
    def log(self) -> Any:
        """A structured logger that names the run, the attempt and the trace; its lines are kept with it."""
        return TaskLog(self._run)

    def raise_if_cancelled(self) -> None:
        """Raise `asyncio.CancelledError` if the task should stop."""
        reason = self.cancel_reason
        if reason is not None:
            raise asyncio.CancelledError(reason)


class HandlerView(View):
    """The part of a context that never blocks, the same for asynchronous tasks and plain ones."""

    __slots__ = ()

    @property
    def is_in_step(self) -> bool:
        """Whether the function of a step runs here: it may do everything but wait."""
        return is_in_step()

    def unique_name(self, name: str) -> str:
        """Return a name for a step or wait that is not used yet: this one, or one with a number, as in "ask (2)".

        It is the same at each start of the task that asks for its names in the same order. Inside of a step it
        has that step's name, as in "ask in research (2)". Branches that can fail outside of steps need a word each,
        or a retry may swap their results, with a warning. So do branches inside of a step, where no warning comes.
        """
        steps = steps_of(self._run)
        with steps.calls.lock:
            found = unique_name(steps, name)
            watch_number(steps, name, found)
        return found

    def resource(self, kind: type[Value]) -> Value:
        """Return the `@app.resource` of this type, shared by all tasks of the worker.

        Raises: `Misuse` when there is none.
        """
        return (self._run.resources or Resources(())).get(kind, self._run.own_resources)
