"""The state of the store after a simulation, and the questions that several checks ask of it and of the history."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from flowfabric import Client
from flowfabric.client.merged_results import read_result
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.budget import BudgetList, BudgetListUsage
from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import ExecutionCreated, ExecutionList, ExecutionReadResult
from flowfabric.contract.ids import execution_partition
from flowfabric.contract.lease import LeaseHistory, LeasesClaimed, LeaseTaken
from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG
from flowfabric.contract.signal import SignalList
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.contract.stream import ATTEMPT_STARTED, StreamReadSummary, Summary
from flowfabric.payloads.settings import with_codec
from flowfabric.worker.leases import DRAINING
from flowfabric.worker.replay.timers import EXPIRED
from flowfabric.worker.step_records import CLEANUP_ENDS
from tests.simulator import relays, sagas, scripted
from tests.simulator.history import History
from tests.simulator.lateness import CLOCK_FAULTS
from tests.simulator.loop import Loop
from tests.simulator.losses import find_changed_partitions

NEVER = float("inf")
HARMLESS_FAULTS = ("lost_wakeups", "wrong_worker_clock", "new_key", "hiccups")


@dataclass(frozen=True)
class Run:
    info: Any
    result: Any
    attempts: list[Any]
    lease_events: list[Any]
    frames: list[Any]
    """Of all attempts, if it has streamed."""
    shown: list[Any]
    """The frames that count in the end, as a page shows them."""
    lines: list[Any]
    """Likewise."""
    summaries: dict[int, Any]
    """By attempt."""

    @property
    def state(self) -> str:
        return self.info.public_state.value

    @property
    def lost_epochs(self) -> set[int]:
        """The epochs of the leases that ended without their worker's last writes."""
        late = {
            each.attempt_index
            for each in self.attempts
            if each.failure and each.failure.category == "attempt_timeout"
        }
        return {
            each.lease_epoch
            for each in self.lease_events
            if each.name.value in ("expired", "revoked")
            or "process_lost" in (each.reason or "")
            or each.attempt_index in late
        }

    def count_reruns(self, attempt: int) -> int:
        """Return how often it had been rerun at an attempt."""
        return sum(
            each.attempt_type.value == "replay" and each.attempt_index <= attempt for each in self.attempts
        )

    @property
    def is_of_task(self) -> bool:
        """Whether it carries out a plan: it is no workflow, script, relay or saga, and does not undo another run."""
        is_other = self.info.lane in (FLOW_LANE, scripted.QUEUE) or self.info.kind in (
            *relays.KINDS,
            *sagas.OPTIONS,
        )
        return not is_other and UNDOES_TAG not in self.info.tags


class Outcome:
    def __init__(self, history: History, *, has_own_clock: bool, retention_ms: int, servers: int) -> None:
        self.retention_ms, self.servers = retention_ms, servers
        self.read_at = Loop.current.time()
        self.runs: dict[str, Run] = {}
        """Without those that retention has removed."""
        self.signals: dict[str, Any] = {}
        """Of the runs that have waited for long beside a step."""
        self.budgets: list[tuple[str, Any]] = []
        self.reported = 0
        """Usage from outside of tasks."""
        self.spenders: dict[str, dict[str, Any]] = defaultdict(dict)
        """The usage of each namespace's budget, in each way of listing it."""
        self.is_clock_steady = not history.had(*CLOCK_FAULTS)
        has_faults = any(fault.name not in HARMLESS_FAULTS for fault in history.faults)
        self.is_calm = not (has_faults or history.notes["marks_dead"])
        """No fault and no operator has taken a lease away."""
        self.has_own_clock = has_own_clock
        self.is_lease_time_exact = self.is_clock_steady and not has_own_clock
        self.has_all_writes = not history.had("failover")
        self.is_exact = self.is_clock_steady and self.has_all_writes
        self.leased_at: dict[str, dict[int, float]] = defaultdict(dict)
        """By run and epoch: an instant by which the store had granted the lease."""
        self._leased_as_rerun: set[str] = set()
        for call in history.called("lease.claim", "lease.claim_granted"):
            for lease in _leases_of(call.reply):
                granted_at = self.seconds(lease.lease_expires_at_ms - lease.lease_ttl_ms) + 0.001
                at = min(granted_at, call.ended) if self.is_lease_time_exact else call.ended
                self.leased_at[lease.execution_id].setdefault(lease.lease_epoch, at)
                if lease.attempt_type.value == "replay":
                    self._leased_as_rerun.add(lease.execution_id)
        self._history = history
        self.failover_at = max(
            (each.ended for each in history.faults if each.name == "failover"), default=-1.0
        )
        self._changed_partitions = find_changed_partitions(history)
        self._restarted = {each.execution_id for each in history.requested("execution.replay")}
        self.made_again = _find_made_again(history)
        self._repeating = {note.run for note in history.notes["repeats"]}
        """Runs that have begun anew with the same names."""
        self._any_restarted = any(
            each.action == "replay" for each in history.requested("execution.change_many")
        )

    def seconds(self, at_ms: int) -> float:
        """Convert an instant of the store's clock, which must be steady."""
        return at_ms / 1_000 - Loop.current.epoch_s

    def epoch_at(self, run: str, at: float) -> int:
        """Return the epoch of the latest lease that a run had by then."""
        return max((epoch for epoch, since in self.leased_at[run].items() if since <= at), default=0)

    def was_rerun(self, run: str) -> bool:
        """Whether a run may have been rerun: by an operator, or by a caller that was."""
        if run in self.runs:
            return self.runs[run].info.replay_count > 0
        return bool(self._restarted) or self._any_restarted or run in self._leased_as_rerun

    def called_off(self) -> set[str | None]:
        """Return the runs with an undoing that was cancelled."""
        return {run.info.tags.get(UNDOES_TAG) for run in self.runs.values() if run.state == "cancelled"}

    def has_undone_in_one_go(self, run: str) -> bool:
        """Whether a run and its undoings are known to have lost no lease and no write."""
        if self.is_calm:
            return True
        undoings = [each for each in self.runs.values() if each.info.tags.get(UNDOES_TAG) == run]
        is_known = run in self.runs and self.has_all_writes and self.knows_its_steps(run)
        # An outage may outlast a drain, and with it the last write.
        is_known &= not any(each.reason == DRAINING for one in undoings for each in one.lease_events)
        return is_known and not any(each.lost_epochs for each in (self.runs[run], *undoings))

    def was_reopened(self, run: Run) -> bool:
        """Whether a run is a member, and the rerun of another one may have held it back."""
        return run.info.flow_id is not None and (bool(self._restarted) or self._any_restarted)

    def may_be_forgotten(self, run: str) -> bool:
        """Whether a failover may have lost some of a run's history."""
        if self.has_all_writes:
            return False
        if not self.has_own_clock:
            return run is None or execution_partition(run) in self._changed_partitions
        found = self.runs.get(run)
        return (
            found is None
            or not self.is_clock_steady
            or self.seconds(found.info.created_at_ms) <= self.failover_at
            or min(self.leased_at[run].values(), default=0.0) <= self.failover_at
        )

    def is_one_story(self, run: str) -> bool:
        """Whether all starts of a run have to agree."""
        return not (run in self._restarted or self.was_rerun(run)) and self.has_whole_attempts(run)

    def has_whole_attempts(self, run: str) -> bool:
        """Whether the starts of each attempt have to agree."""
        return run not in self._repeating and self.knows_its_steps(run)

    def is_same_story(self, was: Any, note: Any) -> bool:
        """Whether the starts of two notes have to agree: no rerun lies between them."""
        run = self.runs.get(note.run)
        if run is None or (note.run in self._repeating and not hasattr(note, "life")):
            return self.is_one_story(note.run)
        if not run.info.replay_count:
            return self.knows_its_steps(note.run)
        attempts = {each.lease_epoch: each.attempt_index for each in run.lease_events if each.lease_id}
        first, second = (getattr(each, "attempt", attempts.get(each.epoch)) for each in (was, note))
        is_known = None not in (first, second) and self.knows_its_steps(note.run)
        return is_known and run.count_reruns(first) == run.count_reruns(second)

    def knows_its_steps(self, run: str) -> bool:
        """Whether a run has lost no entries, and has not met old code, which lacks their new names."""
        versions = [note.version for note in self._history.notes["start"] if note.run == run]
        is_whole = versions == sorted(versions) and not (self.may_be_forgotten(run) or run in self.made_again)
        return is_whole and not self.may_swap_calls(run) and not self._has_swapped_with_a_warning(run)

    def has_forgotten_timers(self, run: str) -> bool:
        """The end of a slow cancel counts as one."""
        stores = (each for each in self._history.requested("step.store") if each.execution_id == run)
        return any(
            name.startswith(EXPIRED) or name.endswith(CLEANUP_ENDS) for each in stores for name in each.forget
        )

    def _has_swapped_with_a_warning(self, run: str) -> bool:
        """Whether numbered steps have overtaken a branch with a forgotten timer or failure, as the manual says."""
        history = self._history
        return (
            bool(history.counts[run, "note swapped"])
            and any(run in line and "got its number" in line for line in history.warnings)
            and (
                self.has_forgotten_timers(run)
                or any(history.counts[run, f"note {each}"] for each in ("holds", "fails"))
            )
        )

    def may_swap_calls(self, run: str) -> bool:
        """Whether a start has lost its lease after a branch failed outside of steps, before it noted its numbers."""
        failed = {note.epoch for note in self._history.notes["fails"] if note.run == run}
        calls = (each for each in self._history.requested("flow.call") if each.execution_id == run)
        if failed and not self._history.counts[run, "note swapped"]:
            failed &= {each.fence.lease_epoch for each in calls}
        if not failed or run not in self.runs:
            return bool(failed)
        ends = (note for note in self._history.notes["end"] if note.run == run and note.reason == "cancelled")
        return not failed.isdisjoint({*self.runs[run].lost_epochs, *(note.epoch for note in ends)})

    def lineage(self, run: str | None) -> Iterator[Run]:
        """Yield a run and those above it, as far as they are kept."""
        while run in self.runs:
            yield self.runs[run]
            run = self.runs[run].info.flow_id


def _find_made_again(history: History) -> set[str]:
    """Return the ids that a stray request has created again, after a jump of the clock had their ended runs removed."""
    ended_at: dict[str, float] = {}
    for call in history.called("execution.cancel", "execution.complete", "execution.fail"):
        if call.is_ok:
            ended_at.setdefault(call.command.execution_id, call.ended)
    calls = history.called("execution.create") if history.had("clock_jump") else ()
    created = (call for call in calls if isinstance(call.reply, ExecutionCreated))
    return {run for call in created if call.began > ended_at.get(run := call.reply.execution_id, math.inf)}


def _leases_of(reply: Any) -> Any:
    return (
        reply.leases
        if isinstance(reply, LeasesClaimed)
        else [reply.lease]
        if isinstance(reply, LeaseTaken)
        else ()
    )


async def list_runs(backend: Any, lanes: tuple[Any, ...] = (None, FLOW_LANE)) -> list[Any]:
    """List all runs; the engine's own are in the lane of workflows."""
    found = {}
    for lane in lanes:
        listed = await _all(backend.execution.list, ExecutionList, "executions", lane=lane)
        found |= {info.execution_id: info for info in listed}
    return list(found.values())


async def _all(read: Any, command: Any, field: str, **filters: Any) -> list[Any]:
    found, cursor = [], None
    while True:
        page = await read(command(cursor=cursor, limit=limits.PAGE_MAX, **filters))
        found += getattr(page, field)
        if (cursor := page.next_cursor) is None:
            return found


async def _frames(backend: Any, run: str) -> list[Any]:
    return [frame async for frame in Client(backend).run(run).stream(follow=False)]


async def _shown(backend: Any, run: str) -> list[Any]:
    reader = Client(backend).run(run)
    last = [frame async for frame in reader.stream(follow=False, markers=True)][-1:]
    kept = [each for frame in last for each in await reader.kept_frames(frame)]
    return kept + [frame for frame in last if frame.frame_type != ATTEMPT_STARTED]


async def _lines(backend: Any, run: str) -> list[Any]:
    return [line async for line in Client(backend).run(run).log(follow=False, called=False)]


async def _summaries(backend: Any, run: str, attempts: int) -> dict[int, Any]:
    reads = (StreamReadSummary(execution_id=run, attempt_index=index) for index in range(attempts))
    found = {read.attempt_index: await backend.stream.read_summary(read) for read in reads}
    return {
        index: json.loads(bytes(each.document)) for index, each in found.items() if isinstance(each, Summary)
    }


async def read_outcome(cluster: Any, history: History) -> Outcome:
    backend = with_codec(cluster.backend)
    outcome = Outcome(
        history,
        servers=len(cluster.servers),
        has_own_clock=bool(cluster.url),
        retention_ms=cluster.store.retention_ms,
    )
    streamed, logged, written = (
        {note.run for note in history.notes[event]} for event in ("streamed", "logged", "writing")
    )
    streamed |= {note.run for note in history.notes["shows"]}
    with_frames, waited = streamed | written, {note.run for note in history.notes["has_waited"]}
    for info in await list_runs(backend):
        run = {"execution_id": info.execution_id}
        has_ended = info.public_state in TERMINAL_STATES
        try:
            outcome.runs[info.execution_id] = Run(
                info,
                await read_result(backend, ExecutionReadResult(**run)) if has_ended else None,
                await _all(backend.attempt.list, AttemptList, "attempts", **run),
                (await backend.lease.history(LeaseHistory(**run, limit=1_000))).events,
                await _frames(backend, info.execution_id) if info.execution_id in with_frames else [],
                await _shown(backend, info.execution_id) if info.execution_id in streamed else [],
                await _lines(backend, info.execution_id) if info.execution_id in logged else [],
                await _summaries(
                    backend, info.execution_id, info.attempt_count * (info.execution_id in written)
                ),
            )
            if info.execution_id in waited:
                page = await backend.signal.list(SignalList(**run, without_payloads=True))
                outcome.signals[info.execution_id] = page.signals
        except ExecutionNotFound:
            continue
    for namespace in cluster.namespaces:
        budgets = (await backend.budget.list(BudgetList(namespace=namespace))).budgets
        outcome.reported += sum(each.used.get("calls", 0) for each in budgets)
        budgets = [each for each in budgets if each.budget_id == "tokens"]
        outcome.budgets += [(namespace, each) for each in budgets]
        for by in ("execution", "kind", "time") * len(budgets):
            usage = BudgetListUsage(namespace=namespace, budget_id="tokens", by=by, most=limits.PAGE_MAX)
            outcome.spenders[namespace][by] = (await backend.budget.list_usage(usage)).spent
    return outcome
