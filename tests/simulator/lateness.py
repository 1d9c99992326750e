"""Checks while a simulation runs: timers fire on time, and no run waits while a worker waits for it.

Both hold as long as servers, store and clocks are well. Faults of workers and of the network excuse nothing.
"""

from __future__ import annotations

from typing import Any

from flowfabric.contract import limits
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import ExecutionDescribe, ExecutionList
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import PublicState
from flowfabric.contract.versions import version_of
from flowfabric.contract.worker import WorkerList
from flowfabric.engine.timers import FAILURES_BEFORE_SKIP
from flowfabric.rules.version import RECOVERY_MS
from tests.simulator.history import History
from tests.simulator.loop import now, pause
from tests.simulator.tasks import MAX_RUNNING

LATE_S = 3.0
CLOCK_FAULTS = ("wrong_server_clock", "clock_jump")
DELAYING_FAULTS = (
    *("kill_server", "freeze_server", "slow_store", "store_away"),
    *("unknown_commits", "lost_wakeups", "full_disk", "failover", "late_timers"),
)
RECOVERY_S = 5.0


def was_delayed(since: float, until: float, *more: str) -> bool:
    """Whether a server or the store had a fault in this time, or shortly before."""
    return History.current.had(*DELAYING_FAULTS, *more, since=since - RECOVERY_S, until=until)


def _is_excused(since: float) -> bool:
    history = History.current
    return history.had(*CLOCK_FAULTS) or history.had(*DELAYING_FAULTS, since=since - RECOVERY_S)


def _is_set_aside(due: Any) -> bool:
    """Whether a timer has failed so often that its server skips it for some rounds."""
    failed = f"event='timer_failed' kind={due.kind.value!r} execution_id={due.execution_id!r}"
    return sum(failed in line for line in History.current.warnings) >= FAILURES_BEFORE_SKIP


def watch_timers(backend: Any, store: Any) -> None:
    """Look at each timer as a server finds it due."""
    read_due = backend.timers.read_due

    async def read_and_check(limit: int) -> Any:
        batch = await read_due(limit)
        for due in batch.due:
            late_s = min((batch.now_ms - due.due_at_ms) / 1_000, now() - store.backdated_at)
            if late_s > LATE_S and not _is_excused(now() - late_s) and not _is_set_aside(due):
                History.current.violate(f"a timer is late: {due.kind.value}", f"{late_s} s", due.execution_id)
        return batch

    backend.timers.read_due = read_and_check


async def watch_queues(cluster: Any) -> None:
    """Look now and then for a run that nothing holds back, and a claim that fits it. They must not meet twice."""
    waiting = ExecutionList(state=PublicState.WAITING, limit=limits.PAGE_MAX)
    before: list[tuple[Any, ...]] = []
    while True:
        await pause(LATE_S)
        claims = [each for each in cluster.network.exchanges if each.operation.name == "lease.claim"]
        claims += [each for each in cluster.embedded_claims if each.sender.is_running]
        pairs = []
        for info in (await cluster.backend.execution.list(waiting)).executions:
            fitting = [each for each in claims if _fits(each.command, info)]
            if (
                fitting
                and await _is_free(cluster.backend, info.execution_id)
                and not await _awaits_silent_worker(cluster.backend, info)
                and not await _awaits_its_track(cluster.backend, info, claims)
            ):
                starts = History.current.counts[info.execution_id, "start"]
                # Another run may take the room between two looks.
                if info.kind.endswith("rated") or info.kind in MAX_RUNNING:
                    starts = sum(note.kind == info.kind for note in History.current.notes["start"])
                if _has_queue_limit():  # any run may, and a slot is kept for a while for one that is called
                    starts = len(History.current.notes["start"])
                pairs += [(info.execution_id, starts, claim) for claim in fitting]
        for run, _, claim in pairs:
            if (run, _, claim) in before and not _is_excused(now() - LATE_S):
                History.current.violate(
                    "a run waits beside an idle worker", f"{claim.sender} at {now()}", run
                )
        before = pairs


def _has_queue_limit() -> bool:
    created = History.current.requested("quota.create")
    return any(each.quota_id == "lane:default" and each.max_running < 10 for each in created)


def _fits(claim: Any, info: Any) -> bool:
    """Whether a claim has to take a run. Undoings and reruns may wait for a version; a retired one leaves runs."""
    version = version_of(claim.worker_instance)
    is_open = not (
        info.version
        or info.replay_count
        or UNDOES_TAG in info.tags
        or History.current.requested("worker.retire_version")
    )
    is_of_version = version in (None, info.version) or is_open
    return (
        is_of_version
        and claim.namespace == info.namespace
        and info.lane in claim.lanes
        and info.kind in claim.kinds
        and (info.kind != "special" or "gpu" in claim.capabilities)
    )


async def _awaits_silent_worker(backend: Any, info: Any) -> bool:
    """Whether a run that has begun may wait for a silent worker's version, because all live workers are new."""
    if not info.version:
        return False
    workers = (await backend.worker.list(WorkerList(namespace=info.namespace))).workers
    latest_ms = max((each.last_heartbeat_at_ms for each in workers), default=0)
    are_new = all(latest_ms - each.registered_at_ms < RECOVERY_MS for each in workers if each.alive)
    return are_new and not all(each.alive for each in workers)


async def _awaits_its_track(backend: Any, info: Any, claims: list[Any]) -> bool:
    """Whether a retired version's run may wait for a claim of another one, whose workers are busy or just killed."""
    if info.version not in {each.version for each in History.current.requested("worker.retire_version")}:
        return False
    workers = (await backend.worker.list(WorkerList(namespace=info.namespace))).workers
    others = {each.worker_instance for each in workers if each.alive and info.kind in each.kinds}
    others = {each for each in others if version_of(each) != info.version}
    return bool(others) and not any(each.command.worker_instance in others for each in claims)


async def _is_free(backend: Any, run: str) -> bool:
    try:
        found = await backend.execution.describe(ExecutionDescribe(execution_id=run))
    except Refused:
        return False
    is_held = found.waiting is not None and found.waiting.reason != "workers_busy"
    return found.public_state is PublicState.WAITING and not is_held
