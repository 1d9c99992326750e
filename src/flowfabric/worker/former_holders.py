"""An undoing waits until its run and the tasks below have stopped. Else a refund may precede its payment.

A worker hears of a lease's end within the lease's life. From then on the registry lists the run until it has stopped.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from flowfabric.backends.registered import all_workers
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import ExecutionInfo, ExecutionSnapshot
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import LeaseEvent, LeaseHistory
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import LeaseEventName, PublicState
from flowfabric.contract.step import UNDOER
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.errors import ATTEMPT_TIMEOUT
from flowfabric.worker.heartbeat import TESTED
from flowfabric.worker.members import read_members
from flowfabric.worker.steps import steps_of

HEARD_WITHIN_MS: Final = 3_000
"""A live worker has listed an unfinished run by then, however short its leases are."""
LOOK_AGAIN_S: Final = 2.0


async def wait_until_stopped(run: Attempt, ended: ExecutionSnapshot, members: Sequence[MemberInfo]) -> None:
    """Pause an undoing while the ended run or a task below it may still run. The tasks are read until it has begun."""
    kept = await steps_of(run).journal.read()
    members = () if kept.steps or kept.waitpoints else members
    below = [each async for each in _started_tasks(run.reads, members, ended.public_state)]
    if active := next((each for each in below if each.public_state is PublicState.ACTIVE), None):
        await _look_again(run, f"waits for the task {active.kind} to end")
    within_ms = _heard_within_ms(run)
    since_ms = run.held.store_now_ms() - within_ms
    recent = [each for each in below if _may_have_been_cut(each, since_ms)]
    recent.sort(key=lambda each: -(each.completed_at_ms or 0))
    for each in (ended, *recent):
        if (at_ms := await _last_cut_at_ms(run.reads, each.execution_id)) > since_ms:
            raise await run.pause_until(datetime.fromtimestamp((at_ms + within_ms) / 1_000, UTC))
    if worker := await _find_busy_worker(run, [each.execution_id for each in (ended, *below)]):
        await _look_again(run, f"waits for the task to stop, which still runs in {worker}")


async def _look_again(run: Attempt, reason: str) -> None:
    await run.progress(None, reason)
    raise await run.pause_until(LOOK_AGAIN_S)


async def _started_tasks(
    stores: Stores, members: Sequence[MemberInfo], above: PublicState
) -> AsyncGenerator[ExecutionInfo]:
    """Yield the tasks that have had a lease, at any depth. Undoings and tasks that outlive a success are left out."""
    for member in members:
        info = member.execution
        if member.name == UNDOER or (member.outlives and above is PublicState.COMPLETED):
            continue
        if info.lane != FLOW_LANE and info.attempt_count:
            yield info
        if member.child_count:
            inner = await read_members(stores, info.execution_id)
            async for each in _started_tasks(stores, inner, info.public_state):
                yield each


def _heard_within_ms(run: Attempt) -> int:
    ttl_ms = run.lease.lease_ttl_ms
    if run.stores in TESTED:  # leases last a day there, so that the clock can jump
        ttl_ms = min(ttl_ms, limits.LEASE_TTL_DEFAULT_MS)
    return max(ttl_ms, HEARD_WITHIN_MS)


def _may_have_been_cut(task: ExecutionInfo, since_ms: int) -> bool:
    is_plain_success = task.public_state is PublicState.COMPLETED and task.attempt_count == 1
    return not is_plain_success and (task.completed_at_ms is None or task.completed_at_ms > since_ms)


async def _last_cut_at_ms(stores: Stores, execution_id: ExecutionId) -> int:
    """Return when a revocation, a cancel or a timeout last ended a lease without waiting for its handler, or 0."""
    try:
        timed_out = {
            attempt.attempt_id
            async for page in pages(stores.attempt.list, AttemptList(execution_id=execution_id))
            for attempt in page.attempts
            if attempt.failure is not None and attempt.failure.category == ATTEMPT_TIMEOUT
        }
    except ExecutionNotFound:
        return 0
    at_ms = 0
    for event in await _read_leases(stores, execution_id):
        ends_attempt = event.outcome or event.reason == "failed_retry_scheduled"
        is_cut = ends_attempt and (event.actor or event.attempt_id in timed_out)
        if event.name is LeaseEventName.REVOKED or (event.name is LeaseEventName.RELEASED and is_cut):
            at_ms = event.at_ms
    return at_ms


async def _read_leases(stores: Stores, execution_id: ExecutionId) -> list[LeaseEvent]:
    events: list[LeaseEvent] = []
    with suppress(ExecutionNotFound):  # retention has removed a task without deeds
        async for page in pages(stores.lease.history, LeaseHistory(execution_id=execution_id)):
            events += page.events
    return events


async def _find_busy_worker(run: Attempt, runs: Sequence[ExecutionId]) -> str | None:
    """Name a worker that lists one of the runs as unfinished, or that has held one and cannot list all."""
    workers = [each for each in await all_workers(run.reads.worker.list, run.lease.namespace) if each.alive]
    listed = {execution_id: each.worker_instance for each in workers for execution_id in each.unfinished}
    crowded = {each.worker_instance for each in workers if each.more_unfinished}
    for execution_id in runs:
        if execution_id in listed:
            return listed[execution_id]
        for event in await _read_leases(run.reads, execution_id) if crowded else ():
            if event.worker_instance in crowded:
                return event.worker_instance
    return None
