"""One simulation, from the start of its cluster to the end of retention.

It plays the events, takes back what operators have done, answers all waits until every run has ended, reads the store,
and runs the checks. It leaves dead processes and patches behind, so each simulation needs a process of its own.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import signal
import sqlite3
import time
import traceback
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from flowfabric.backends.sqlite import backend as sqlite_backend
from flowfabric.contract import ids, limits
from flowfabric.contract.budget import BudgetChange
from flowfabric.contract.conditions import OperatorOnly, TimeoutOnly
from flowfabric.contract.execution_changes import ExecutionUnblock
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import TERMINAL_STATES, LaneState
from flowfabric.contract.suspension import SuspensionList, SuspensionResume
from flowfabric.worker import calls
from tests.simulator import (
    attempt_checks,
    bounds,
    faults,
    lateness,
    leak_checks,
    lease_checks,
    limit_checks,
    overruns,
    planting,
    reader_checks,
    renamings,
    rerun_checks,
    run_checks,
    sagas,
    script_checks,
    scripted,
    stepwise,
    store_checks,
    successes,
    task_checks,
    wait_checks,
    warning_checks,
)
from tests.simulator.clients import Clients
from tests.simulator.cluster import Cluster
from tests.simulator.history import History
from tests.simulator.loop import EPOCH_S, BusyLoop, Loop, Process, RealTimeLoop, now, pause
from tests.simulator.outcome import Outcome, list_runs, read_outcome
from tests.simulator.persisting import try_once
from tests.simulator.scenarios import Event
from tests.simulator.store import RETENTION_MS

STUCK_S = 150
"""Runs are stuck when no task has done anything for so long, with all faults over."""
ENDING_MAX_S = 1_200
STARTS_MAX = 25
"""Retries of nested calls multiply: a run whose task has started more often is cancelled, with its callers."""
RETENTION_TO_UNDO_MS = 3_600_000
"""Instead of a week, so that a simulation sees the end of it."""
RETENTION_OVER_S = 4_800
SWEEPS_AFTER_S = (0, 10, 530, 30, 60)
"""Pauses before sweeps of large values, to meet runs that are partly removed. The first sweep only leaves a token."""
SNAPSHOTS_AFTER_S = (14, 14, 20)
CPU_MAX_S = 120
ANSWERED = ("wait", "inbox", "callback", "budget")
"""The waits that need an answer from outside."""


class Case(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that decides a simulation."""

    seed: str
    events: list[Event]
    planted: str = ""
    url: str | None = None
    """An empty store to use instead of the simulated one."""
    snapshots: str | None = None
    """A folder for files of the simulated store."""


class Report(msgspec.Struct, frozen=True):
    violations: list[dict[str, Any]]
    busy_s: float = 0.0
    """Simulated time until the last run had ended, without the idle wait for retention."""
    cpu_s: float = 0.0
    runs: int = 0
    digest: str = ""
    """Of the history, if that was written."""
    suspects: list[str] = []
    """The events that submitted runs into the partition of the first violation. A run's calls share it."""


def simulate(case: Case, history_file: Path | None = None) -> Report:
    began = time.process_time()
    if case.planted:
        planting.plant(case.planted)
    limits.RETENTION_TO_UNDO_MS = RETENTION_TO_UNDO_MS
    limits.RETENTION_OF_KEYED_FLOW_MS = RETENTION_MS
    ids._stock.cache_clear()
    wait_checks.watch_waits()
    loop = (RealTimeLoop if case.url else Loop)(case.seed)
    simulation = Simulation(case)
    history = simulation.history
    # Also without a history's file: a line reads the clock, and a stuttering machine may stall at that.
    logging.basicConfig(level=logging.INFO, handlers=[history], force=True)
    signal.signal(signal.SIGVTALRM, _interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_MAX_S, 1)
    try:
        loop.run_until_complete(asyncio.wait_for(Process("clients").start(simulation.run()), 20_000))
    except BusyLoop as error:
        history.violate("a busy loop", error)
    except BaseException:
        history.violate("the simulation broke off", traceback.format_exc())
    signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    digest = ""
    if history_file is not None:
        history_file.write_text(text := history.text(), encoding="utf-8")
        digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    partitions = [each["run"].partition("}")[0] for each in history.violations[:1]]
    suspects = [note.id for note in history.notes["submitted"] if note.run.partition("}")[0] in partitions]
    cpu_s = time.process_time() - began
    return Report(history.violations, simulation.busy_s, cpu_s, simulation.runs, digest, suspects)


def _interrupt(_: int, frame: Any) -> None:
    """Break a loop that never awaits. A task may swallow the exception, so the violation is recorded here."""
    History.current.violate("it takes too long", "".join(traceback.format_stack(frame)))
    raise BusyLoop


class Simulation:
    def __init__(self, case: Case) -> None:
        self.history = History()
        self.events = [event for event in case.events if event["act"] != "set_up"]
        setup = {name: event[name] for event in case.events if event["act"] == "set_up" for name in event}
        calls.KEPT_BYTES_MAX = setup.get("result_bytes", calls.KEPT_BYTES_MAX)
        small = list(dict.fromkeys(event["small"] for event in case.events if "small" in event))
        if any(event.get("fault") in ("echoes", "stray_requests") for event in case.events):
            small = [each for each in small if each != "reports"]  # a late copy needs the usual memory
        bounds.lower([*small, *bounds.OF_STORES] if small and case.url else small)
        namespaces = sorted({"default", *(event.get("namespace", "default") for event in case.events)})
        self.cluster = Cluster(case.seed, case.url, namespaces, setup)
        self.clients = Clients(self.cluster)
        self.busy_s, self.runs = 0.0, 0
        self._seed, self._snapshots = case.seed, case.snapshots
        self._scripted: list[Process] = []

    async def run(self) -> None:
        cluster = self.cluster
        await cluster.start()
        await self.clients.create_limits()
        if any("scripts" in event for event in self.events):
            self._scripted = scripted.start_workers(cluster.network, self._seed)
        await pause(1 - now() % 1)
        saving = asyncio.create_task(self._save(Path(self._snapshots))) if self._snapshots else None
        watching = asyncio.create_task(lateness.watch_queues(cluster) if not cluster.url else pause(0))
        playing = asyncio.create_task(
            self.clients.play([each for each in self.events if each["act"] != "fault"])
        )
        await asyncio.gather(*(faults.cause(cluster, each) for each in self.events if each["act"] == "fault"))
        await asyncio.wait_for(playing, 600)
        await self._restore()
        await self._end_runs()
        if saving is not None:
            await saving
        if watching.done():
            watching.result()
        watching.cancel()
        self.busy_s = now()
        outcome = await read_outcome(cluster, self.history)
        self.runs = len(outcome.runs)
        await self._check(outcome)
        if not cluster.url and not self.history.violations:
            await self._outlast_retention()
            await store_checks.check_nothing_is_left(cluster.backend, self.history)

    async def _save(self, folder: Path) -> None:
        for seconds in SNAPSHOTS_AFTER_S:
            await pause(seconds)
            with closing(sqlite3.connect(folder / f"{int((EPOCH_S + now()) * 1_000)}.db")) as file:
                self.cluster.store.connection.backup(file)

    async def _restore(self) -> None:
        """Take back all that keeps runs from ending."""
        self.history.note("restoring", "")
        for builder in self.clients.builders:
            await builder.tidy()
        await self.clients.create_limits()
        for namespace, client in self.clients.of.items():
            stores = client.stores
            ample = BudgetChange(namespace=namespace, budget_id="tokens", hard={"tokens": 1_000_000})
            await try_once(client.schedules.delete("tick"))
            await try_once(client.quotas.set("lane:default", max_running=1_000))
            await stores.budget.change(ample)
            for lane in ("default", scripted.QUEUE):
                await stores.lane.set_state(LaneSetState(lane=lane, state=LaneState.ACTIVE))

    async def _end_runs(self) -> None:
        history, began = self.history, now()
        # A run in a limit's line that a failing server or store has not called looks by itself, after minutes.
        may_miss_calls = history.had(*lateness.DELAYING_FAULTS, *lateness.CLOCK_FAULTS)
        stuck_s = STUCK_S + may_miss_calls * limits.LINE_LOOKS_AFTER_MS / 1_000
        # An undoing is created a moment after its run has ended.
        while live := await self._live_runs() or await self._live_runs(after_s=0.5):
            active_at = max((note.t for note in history.notes["start"][-1:]), default=began)
            if now() > max(began, active_at) + stuck_s or now() > began + ENDING_MAX_S:
                for info in live:
                    found = await try_once(self.clients.of[info.namespace].run(info.execution_id).describe())
                    why = found.waiting if found is not None and found.waiting else info
                    history.violate(f"a run is stuck: {info.public_state.value}", why, info.execution_id)
                return
            await self._answer(live)
            await self._cancel_endless(live)
            await pause(3)

    async def _live_runs(self, after_s: float = 0) -> list[Any]:
        """List the runs that have to end. Parts of a workflow or call that was never begun expire in an hour."""
        await pause(after_s)
        runs = {info.execution_id: info for info in await list_runs(self.cluster.backend)}

        def has_lost_its_start(info: Any) -> bool:
            while info.flow_id in runs:
                info = runs[info.flow_id]
            created = (call.reply.flow_id for call in self.history.called("flow.create") if call.is_ok)
            is_unstarted = info.kind in ("workflow", "call") and info.started_at_ms is None
            return is_unstarted and (self.history.had("failover") or info.execution_id not in created)

        live = (info for info in runs.values() if info.public_state not in TERMINAL_STATES)
        return [info for info in live if not (store_checks.is_unwritten(info) or has_lost_its_start(info))]

    async def _answer(self, live: list[Any]) -> None:
        client = self.clients.of["default"]
        blocked = {command.execution_id for command in self.history.requested("execution.block")}
        for run in (info.execution_id for info in live if info.execution_id in blocked):
            await try_once(client.stores.execution.unblock(ExecutionUnblock(execution_id=run)))
        page = await self.cluster.backend.suspension.list(SuspensionList(limit=limits.SUSPENSION_PAGE_MAX))
        for waiting in page.suspensions:
            if waiting.kind == scripted.KIND and self._needs_operator(waiting):
                resume = SuspensionResume(execution_id=waiting.execution_id)
                await try_once(client.stores.suspension.resume(resume))
            if isinstance(waiting.condition, TimeoutOnly) or (
                waiting.kind == scripted.KIND and waiting.timeout_at_ms
            ):
                continue
            run = client.run(waiting.execution_id)
            keys = [each.key for each in waiting.waitpoints]
            for key in (each for each in keys if each.endswith(task_checks.QUESTION)):
                await try_once(run.reject(key, by="xenia"))
            for key in (
                each for each in keys if each.startswith(ANSWERED) and task_checks.QUESTION not in each
            ):
                for name in ("xenia", "yann"):
                    if await try_once(run.approve(key, by=name)) is None:
                        await try_once(run.signal(key, "the end"))

    def _needs_operator(self, waiting: Any) -> bool:
        """Whether a script's wait has escalated, or had no other end from its beginning."""
        is_escalated = waiting.timeout_behavior.value == "escalate"
        return waiting.timeout_at_ms is None and (is_escalated or isinstance(waiting.condition, OperatorOnly))

    async def _cancel_endless(self, live: list[Any]) -> None:
        parents = {info.execution_id: info.flow_id for info in live}
        for run in parents:
            if self.history.counts[run, "start"] > STARTS_MAX:
                root = run
                while parents[root] in parents:
                    root = parents[root]
                await try_once(self.clients.of["default"].run(root).cancel("too many retries"))

    async def _check(self, outcome: Outcome) -> None:
        for module in (
            run_checks,
            attempt_checks,
            lease_checks,
            task_checks,
            wait_checks,
            warning_checks,
            limit_checks,
            overruns,
            renamings,
            reader_checks,
            rerun_checks,
            script_checks,
            sagas,
            stepwise,
            successes,
        ):
            for check in module.CHECKS:
                check(outcome, self.history)
        await store_checks.check_store(self.cluster, self.history)

    async def _outlast_retention(self) -> None:
        await leak_checks.check_no_branch_is_left(self.history)
        self.cluster.replaces_workers = False
        for machine in (*self.cluster.workers.values(), *self._scripted):
            machine.die()
        # Looking less often saves a tenth of a simulation's time. Timers still fire at their instants.
        sqlite_backend.POLL_S = 600.0
        limits.SAFETY_SWEEP_MS = limits.TIMER_SLEEP_MAX_MS = 600_000
        if "large_from" not in self.cluster.setup:
            await pause(RETENTION_OVER_S)
            return
        for seconds in (*SWEEPS_AFTER_S, RETENTION_OVER_S - sum(SWEEPS_AFTER_S)):
            await pause(seconds)
            await store_checks.check_sweep(self.cluster, self.history)
