"""Promises about the store as a whole, checked when all runs have ended and again when retention is over."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress
from typing import Any

from flowfabric.contract import limits
from flowfabric.contract.budget import BudgetList
from flowfabric.contract.errors import QuotaNotFound, TaskNotFound
from flowfabric.contract.execution import (
    ExecutionCount,
    ExecutionHistory,
    ExecutionReadContext,
    ExecutionReadResult,
)
from flowfabric.contract.flow import FlowList
from flowfabric.contract.quota import QuotaById, QuotaList
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.signal import SignalList
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.step import StepList
from flowfabric.contract.stream import StreamTail
from flowfabric.contract.versions import VersionList
from flowfabric.contract.worker import TaskRead, WorkerList
from flowfabric.payloads.large import OF_SCHEDULE
from flowfabric.payloads.storage import folder_of
from flowfabric.payloads.sweeping import TOKEN_FOLDER, sweep
from tests.simulator import tasks
from tests.simulator.history import History
from tests.simulator.loop import now, pause
from tests.simulator.outcome import list_runs

OPTIONS_WITHIN_S = 90
SLOTS_FREE_WITHIN_S = 60
"""A task that was told to stop keeps its slot until it has, or until its lease has run out."""


def is_unwritten(info: Any) -> bool:
    """Whether a run was created for a workflow or a call that was then refused or broken off."""
    return info.flow_id is None and (info.not_before_ms or 0) >= limits.LET_IN_UNTIL_MS


async def check_store(cluster: Any, history: History) -> None:
    if not history.violations:
        await _check_limits_are_free(cluster, history)
        await _check_options(cluster, history)
    await _check_lists(cluster.backend, history)
    await _check_overviews(cluster.backend, history)
    await _fsck(cluster.backend, history)


async def _check_limits_are_free(cluster: Any, history: History) -> None:
    """When all runs have ended, no slot and no reservation stays taken."""
    for _ in range(SLOTS_FREE_WITHIN_S // 3):
        taken = []
        for namespace in cluster.namespaces:
            quotas = (await cluster.backend.quota.list(QuotaList(namespace=namespace))).quotas
            budgets = (await cluster.backend.budget.list(BudgetList(namespace=namespace))).budgets
            taken += [each for each in quotas if each.running]
            taken += [each for each in budgets if any(each.reserved.values())]
        if not taken:
            return
        await pause(3)
    history.violate("a slot or a reservation stays taken", taken)


async def _check_options(cluster: Any, history: History) -> None:
    """A task has the options of its latest live worker, in the end. Its limit follows them."""
    backend, found = cluster.backend, None
    is_by_hand = any(
        each.quota_id == "kind:capped" for each in history.requested("quota.change", "quota.delete")
    )
    may_be_lost = (
        sum(each.name == "failover" for each in history.faults) > 1
    )  # a worker sends its limits twice
    for _ in range(OPTIONS_WITHIN_S // 5):
        retired = {
            each.version
            for each in (await backend.worker.list_versions(VersionList())).versions
            if each.retired
        }
        listed = (await backend.worker.list(WorkerList())).workers
        # Not `alive`: a process that only reads stays ahead of the others if it alone has seen a clock jump forward.
        now_ms = max((each.last_heartbeat_at_ms for each in listed), default=0)
        workers = [each for each in listed if each.expires_at_ms > now_ms and "capped" in each.kinds]
        latest = max(
            workers,
            key=lambda w: (w.version not in retired, w.registered_at_ms, w.worker_instance),
            default=None,
        )
        if latest is not None:
            wanted = (
                tasks.app(2 if tasks.RENAMED["moved"] in latest.kinds else 1).tasks["capped"].defaults.policy
            )
            with suppress(TaskNotFound, QuotaNotFound):
                found = (await backend.worker.read_task(TaskRead(kind="capped"))).policy
                if found == wanted and (
                    is_by_hand
                    or may_be_lost
                    or (await backend.quota.describe(QuotaById(quota_id="kind:capped"))).max_running
                    == wanted.quota.max_running
                ):
                    return
        await pause(5)
    history.violate("a task keeps the options of other code", found)


async def _check_lists(backend: Any, history: History) -> None:
    """Lists show none of the engine's own runs, and agree with counts."""
    listed = await list_runs(backend, lanes=(None,))
    for info in listed:
        if info.lane == FLOW_LANE and info.kind != "workflow":
            history.violate("a list shows a run of the engine", info, info.execution_id)
    for flow in (await backend.flow.list(FlowList(limit=limits.PAGE_DEFAULT))).flows:
        if flow.flow_kind != "workflow":
            history.violate("a list of workflows shows a run of the engine", flow, flow.flow_id)
    counted: Counter[Any] = Counter()
    for row in (await backend.execution.count(ExecutionCount())).counts:
        if row.public_state not in TERMINAL_STATES:
            counted[row.public_state, row.kind] += row.count
    live = Counter(
        (info.public_state, info.kind) for info in listed if info.public_state not in TERMINAL_STATES
    )
    if +counted != live and not history.violations:
        history.violate("counts and lists differ", (counted, live))


async def _check_overviews(backend: Any, history: History) -> None:
    """The charts count each ended run of a task once."""
    listed = await list_runs(backend, lanes=(None,))
    from_ms = min((info.created_at_ms for info in listed), default=0)
    over_time = await backend.execution.history(ExecutionHistory(from_ms=from_ms))
    if listed == await list_runs(backend, lanes=(None,)):
        states = Counter(info.public_state.value for info in listed if info.lane != FLOW_LANE)
        found = sum(over_time.completed), sum(over_time.failed)
        if found != (states["completed"], states["failed"] + states["expired"]):
            history.violate("overviews and lists differ", (found, states))


async def _fsck(backend: Any, history: History) -> None:
    for finding in (await backend.maintenance.fsck()).findings[:20]:
        if "a failover has lost" in finding.message and history.had("failover"):
            continue
        history.violate(f"fsck: {finding.invariant}", finding.message, finding.subject)


async def check_sweep(cluster: Any, history: History) -> None:
    """A sweep leaves each large value that a kept run refers to, and no others once all runs are gone."""
    backend, place = cluster.backend, cluster.payloads
    for _ in range(1 if TOKEN_FOLDER in [each async for each in place.folders()] else 2):
        await sweep(backend, place, after_s=0)  # the first one ever only marks the place
    folders = {folder async for folder in place.folders()} - {TOKEN_FOLDER}
    runs = await list_runs(backend)
    # After a call that was cut off, the inputs of its ended runs go with the caller.
    has_got = {(note.run, note.name) for note in history.notes["got"]}
    names = {(call.execution_id, call.name) for call in history.requested("flow.call") if not call.undoes}
    unsure = {folder_of(caller) for caller, _ in names - has_got}
    cut_off = (call for call in history.called("flow.call") if isinstance(call.reply, Exception))
    unsure |= {folder_of(call.command.execution_id) for call in cut_off}
    for info in runs:
        if info.flow_id is None and (info.not_before_ms or 0) >= limits.LET_IN_UNTIL_MS:
            continue  # a call was cut off before it let this run begin, and it never will
        run = {"execution_id": info.execution_id}
        reads = (
            backend.execution.read_context(ExecutionReadContext(**run)),
            backend.execution.read_result(ExecutionReadResult(**run)),
            backend.step.list(StepList(**run)),
            backend.signal.list(SignalList(**run)),
            backend.stream.tail(StreamTail(**run, wait_ms=0)),
        )
        found = repr(await asyncio.gather(*reads, return_exceptions=True))
        if gone := {*map(folder_of, re.findall(r'"run":"([^"]+)","digest"', found))} - folders - unsure:
            history.violate("a large value is removed too soon", gone, info.execution_id)
    # Without a run that is kept for long, the clock may still be behind the files.
    is_too_soon = history.had("clock_jump") and (
        "retention_ms" in cluster.setup or all(note.kind == "brief" for note in history.notes["submitted"])
    )
    # The carrier of a schedule that a failover has lost waits for its expiry.
    if history.had("failover") and now() < limits.FLOW_WRITTEN_WITHIN_MS / 1_000:
        folders = {each for each in folders if OF_SCHEDULE not in await place.files(each)}
    if folders and not runs and not is_too_soon:
        history.violate("large values outlast their runs", folders)


async def check_nothing_is_left(backend: Any, history: History) -> None:
    """Retention removes every run, with all that belongs to it."""
    # Only its deadline ends a member whose release a failover has lost, and an operator may remove that.
    kept = {
        each.execution_id
        for each in history.requested("execution.set_deadline")
        if each.deadline_at_ms is None
    }
    for info in await list_runs(backend):
        if info.kind != "flowfabric:undo" and not (info.execution_id in kept and is_unwritten(info)):
            history.violate(f"a run outlasts retention: {info.public_state.value}", info, info.execution_id)
    await _fsck(backend, history)
