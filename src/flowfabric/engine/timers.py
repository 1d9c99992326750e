"""Timers: one loop over the store's due-time index, and a table that says which operation serves each kind.

The loop sleeps until the nearest due instant and is woken when something becomes due earlier; a slow sweep is the
safety net. Every action is an operation that checks again under the store's own clock, so several engines on one
store, a late one, or one that runs twice do no harm. Nothing here decides: that is the rules' business.

Only timers let others take over what lost its lease. So they are what gives holders time to come back after an outage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from time import perf_counter
from typing import Any, Final

from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, Due, DueKind
from flowfabric.contract.errors import FlowFabricError, Refused, ResourceExhausted, Unavailable
from flowfabric.contract.execution import (
    ExecutionExpire,
    ExecutionPromote,
    ExecutionReadInfo,
    ExecutionSettle,
    ExecutionTrim,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import LeaseExpire
from flowfabric.contract.states import ExpireReason
from flowfabric.contract.worker import WorkerExpire
from flowfabric.engine.outages import Outages
from flowfabric.telemetry import log, metrics

_LOG: Final = log.get_logger("flowfabric.engine")

FAILURES_BEFORE_SKIP: Final = 3
SKIP_ROUNDS: Final = 10
FAILURES_TRACKED_MAX: Final = 500

Action = Callable[[Backend, Due, int | None], Awaitable[Any]]
"""Serves a timer; knows when the latest outage ended, if that was just now."""


def _execution_of(due: Due) -> ExecutionId:
    assert due.execution_id is not None, "a run's timer names its run"
    return due.execution_id


def _worker_expire(backend: Backend, due: Due, _: int | None) -> Awaitable[Any]:
    assert due.worker_instance is not None and due.namespace is not None, "a liveness timer names its worker"
    return backend.worker.expire(WorkerExpire(worker_instance=due.worker_instance, namespace=due.namespace))


def _expire(reason: ExpireReason) -> Action:
    def act(backend: Backend, due: Due, _: int | None) -> Awaitable[Any]:
        return backend.execution.expire(ExecutionExpire(execution_id=_execution_of(due), reason=reason))

    return act


def _lease_expire(backend: Backend, due: Due, outage_ended_at_ms: int | None) -> Awaitable[Any]:
    return backend.lease.expire(
        LeaseExpire(
            execution_id=_execution_of(due), outage_ended_at_ms=outage_ended_at_ms, due_at_ms=due.due_at_ms
        )
    )


def _settle(backend: Backend, due: Due, _: int | None) -> Awaitable[Any]:
    return backend.execution.settle(ExecutionSettle(execution_id=_execution_of(due)))


async def _trim(backend: Backend, due: Due, _: int | None) -> None:
    """Only a run's earliest timer is due. So that of retention also serves the settling that it waits for."""
    trimmed = await backend.execution.trim(ExecutionTrim(execution_id=_execution_of(due)))
    if trimmed.status == "not_due":
        await _settle(backend, due, None)


DISPATCH: Final[Mapping[DueKind, Action]] = {
    DueKind.LEASE_EXPIRY: _lease_expire,
    DueKind.GRANT_EXPIRY: _lease_expire,
    DueKind.DELAYED: lambda backend, due, _: backend.execution.promote(
        ExecutionPromote(execution_id=_execution_of(due))
    ),
    DueKind.ATTEMPT_TIMEOUT: _expire(ExpireReason.ATTEMPT_TIMEOUT),
    DueKind.EXECUTION_DEADLINE: _expire(ExpireReason.EXECUTION_DEADLINE),
    DueKind.RETENTION: _trim,
    DueKind.SETTLE: _settle,
    DueKind.WORKER_LIVENESS: _worker_expire,
}
"""The operation that serves each kind of timer."""
_ENDS_ATTEMPT: Final = {
    (DueKind.ATTEMPT_TIMEOUT, "retry_scheduled"): "timeout",
    (DueKind.ATTEMPT_TIMEOUT, "failed"): "timeout",
    (DueKind.LEASE_EXPIRY, "expired"): "lost",
    (DueKind.LEASE_EXPIRY, "failed"): "lost",
}
"""The outcome of an attempt that a timer has ended, by the status of the reply. No worker reports it."""

FAILED_AGAIN_S: Final = 1.0
ROUND_S: Final = 0.2
"""How long a round waits for what it serves before the next one begins beside it."""
UNDER_WAY_MAX: Final = 4_096

UnderWay = dict[tuple[str, str], "asyncio.Task[bool]"]
"""The tasks that serve timers now, by timer."""


class FailureTracker:
    """Skips an entry that failed several times in a row for some rounds, so that it cannot hold up the others."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, str, int], int] = {}
        self._skip_until: dict[tuple[str, str, int], int] = {}
        self._round = 0

    @staticmethod
    def key(due: Due) -> tuple[str, str]:
        """Name a timer."""
        return due.kind.value, due.execution_id or f"{due.namespace} {due.worker_instance}"

    @classmethod
    def _entry(cls, due: Due) -> tuple[str, str, int]:
        """Name a timer with its instant: the run's next one of this kind has not failed."""
        return *cls.key(due), due.due_at_ms

    def start_round(self) -> None:
        """Count a round; forget entries when too many are tracked."""
        self._round += 1
        if len(self._failures) > FAILURES_TRACKED_MAX:
            self._failures = {key: count for key, count in self._failures.items() if key in self._skip_until}
        if len(self._skip_until) > FAILURES_TRACKED_MAX:
            self._skip_until.clear()
            self._failures.clear()

    @property
    def skip_count(self) -> int:
        """How many entries are left alone for now."""
        return len(self._skip_until)

    def is_skipped(self, due: Due) -> bool:
        """Say whether this entry is to be left alone for now."""
        until = self._skip_until.get(self._entry(due))
        if until is None:
            return False
        if until > self._round:
            return True
        key = self._entry(due)
        del self._skip_until[key]
        self._failures.pop(key, None)
        return False

    def note_failure(self, due: Due) -> None:
        """Count a failure."""
        key = self._entry(due)
        count = self._failures.get(key, 0) + 1
        self._failures[key] = count
        if count >= FAILURES_BEFORE_SKIP:
            self._skip_until[key] = self._round + SKIP_ROUNDS

    def note_success(self, due: Due) -> None:
        """Forget earlier failures."""
        if self._failures:
            self._failures.pop(self._entry(due), None)


async def _serve(backend: Backend, due: Due, tracker: FailureTracker, outages: Outages) -> bool:
    try:
        if due.kind is DueKind.LEASE_EXPIRY:
            await outages.wait_for_holders(backend, due.due_at_ms)
        reply = await DISPATCH[due.kind](backend, due, outages.ended_at_ms)
    except FlowFabricError as error:
        if isinstance(error, Unavailable | ResourceExhausted):
            outages.begin()
        if isinstance(error, Refused) and not isinstance(error, ResourceExhausted):
            # The entry was served or removed by somebody else in between.
            tracker.note_success(due)
            return True
        tracker.note_failure(due)
        _LOG.warning(
            "timer_failed",
            kind=due.kind.value,
            execution_id=due.execution_id,
            code=error.code,
            error=error.message,
        )
        return False
    tracker.note_success(due)
    if outcome := _ENDS_ATTEMPT.get((due.kind, getattr(reply, "status", ""))):
        await _count_attempt(backend, _execution_of(due), outcome)
    return True


async def _count_attempt(backend: Backend, run: ExecutionId, outcome: str) -> None:
    try:
        lane = (await backend.execution.read_info(ExecutionReadInfo(execution_id=run))).lane
    except FlowFabricError:
        lane = metrics.UNKNOWN_LANE
    metrics.attempt_ended(lane, outcome)


async def serve_due(
    backend: Backend,
    tracker: FailureTracker,
    outages: Outages,
    *,
    limit: int,
    under_way: UnderWay | None = None,
) -> tuple[int, int]:
    """Serve what is due now, at most `limit` entries at once; return (served, failed or skipped).

    The entries go out concurrently, so that a backend can put them into one transaction. With `under_way`, what takes
    longer than a moment goes on there, and counts as served.
    """
    started = perf_counter()
    serving: UnderWay = under_way if under_way is not None else {}
    try:
        batch = await backend.timers.read_due(limit + tracker.skip_count + len(serving))
    except (Unavailable, ResourceExhausted):
        outages.begin()
        raise
    outages.note_batch(batch, started, perf_counter())
    metrics.timers_looked()
    tracker.start_round()
    todo = [due for due in batch.due if tracker.key(due) not in serving]
    others = len(batch.due) - len(todo)
    todo = [due for due in todo if not tracker.is_skipped(due)]
    if not todo:
        return 0, len(batch.due) - others
    begun = {tracker.key(due): asyncio.ensure_future(_serve(backend, due, tracker, outages)) for due in todo}
    serving.update(begun)
    try:
        done, rest = await asyncio.wait(begun.values(), timeout=None if under_way is None else ROUND_S)
    except asyncio.CancelledError:
        if under_way is None:
            await _end(serving)
        raise
    served = len(rest) + sum(task.result() for task in done)
    late_ms: dict[str, int] = {}
    for due in todo:
        late_ms[due.kind.value] = max(late_ms.get(due.kind.value, 0), batch.now_ms - due.due_at_ms)
    elapsed = perf_counter() - started
    for kind, late in late_ms.items():
        metrics.timer_round(kind, elapsed, late / 1_000)
    return served, len(batch.due) - others - served


async def _end(under_way: UnderWay) -> None:
    """Cancel what is being served."""
    for task in under_way.values():
        task.cancel()
    await asyncio.gather(*under_way.values(), return_exceptions=True)


async def run_due(backend: Backend) -> int:
    """Serve everything that is due right now and return how many entries were served; for tests and tools."""
    tracker, outages = FailureTracker(), Outages(is_under_way=False)
    total = 0
    while True:
        served, _ = await serve_due(backend, tracker, outages, limit=limits.TIMER_BATCH_MAX)
        if served == 0:
            return total
        total += served


async def timer_loop(backend: Backend, outages: Outages) -> None:
    """Serve timers for ever: at their instant, woken when an earlier one appears. Those that take long hold up none."""
    tracker = FailureTracker()
    under_way: UnderWay = {}
    try:
        while True:
            served, left = await serve_due(
                backend, tracker, outages, limit=limits.TIMER_BATCH_MAX, under_way=under_way
            )
            _look_at_done(under_way)
            if under_way and (not served or len(under_way) >= UNDER_WAY_MAX):
                await asyncio.wait(under_way.values(), timeout=ROUND_S, return_when=asyncio.FIRST_COMPLETED)
                _look_at_done(under_way)
            elif not served:
                # What is due and keeps failing is tried again in a while, and holds up nothing else meanwhile.
                wait_s = FAILED_AGAIN_S if left else limits.TIMER_SLEEP_MAX_MS / 1_000
                await backend.timers.wait_change(outages.next_look_at_ms, wait_s)
    finally:
        await _end(under_way)


def _look_at_done(under_way: UnderWay) -> None:
    """Forget what has been served. Raises: what nobody expected of it."""
    for key, task in list(under_way.items()):
        if task.done():
            del under_way[key]
            task.result()


async def sweep_loop(backend: Backend) -> None:
    """Do the store's bounded housekeeping now and then."""
    while True:
        cleaned = await backend.timers.sweep()
        await asyncio.sleep(0.05 if cleaned else limits.SAFETY_SWEEP_MS / 1_000)
