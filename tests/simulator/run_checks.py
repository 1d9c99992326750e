"""Promises about single runs, checked on the whole history. A check's docstring states its promise."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from datetime import datetime
from itertools import pairwise
from typing import Any

from msgspec.structs import replace

from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.worker.replay.timers import EXPIRED
from tests.simulator.clients import BY_OPERATOR
from tests.simulator.history import History
from tests.simulator.limit_checks import lease_span
from tests.simulator.loop import now
from tests.simulator.outcome import NEVER, Outcome
from tests.simulator.task_checks import has_changed, was_tidied_in_a_drain
from tests.simulator.tasks import OPTIONS


def check_submissions(outcome: Outcome, history: History) -> None:
    """An acknowledged run exists, in its namespace, once for its key, and does not start before its delay."""
    by_key = defaultdict(set)
    for note in history.notes["submitted"]:
        run = outcome.runs.get(note.run)
        is_kept = outcome.has_all_writes and note.kind != "brief" and now() < outcome.retention_ms / 2_000
        if is_kept and run is None:
            history.violate("an acknowledged run is gone", note, note.run)
        if run is not None and run.info.namespace != note.namespace:
            history.violate("a run is in another namespace", note, note.run)
        if is_kept and note.act == "submit":
            by_key[note.namespace, note.key or note.id].add(note.run)
        first_at = min(outcome.leased_at[note.run].values(), default=float("inf"))
        is_exact = outcome.is_clock_steady and outcome.is_one_story(note.run) and not note.key
        if is_exact and first_at < note.began + (note.delay or 0) - 0.01:
            history.violate("a run starts before its delay is over", note, note.run)
    for call in history.called("execution.create"):
        key = call.command.namespace, call.command.idempotency_key
        if call.is_ok and key in by_key and call.command.kind != "brief":
            by_key[key].add(call.reply.execution_id)
    for key, runs in by_key.items():
        if len(runs) > 1:
            history.violate("a key has two runs", (key, sorted(runs)))
    for call in history.called("lease.claim"):
        for lease in call.reply.leases if call.is_ok else ():
            if lease.namespace != call.command.namespace:
                history.violate("a worker gets a run of another namespace", call.by, lease.execution_id)


def check_fences(outcome: Outcome, history: History) -> None:
    """A former holder's reports are refused, unless they repeat one from before."""
    seen = set()
    for call in history.calls:
        fence = getattr(call.command, "fence", None)
        if fence is None or not call.is_ok or outcome.may_be_forgotten(run := call.command.execution_id):
            continue
        may_be_late = call.name == "lease.release" or getattr(call.command, "is_late", False)
        if outcome.epoch_at(run, call.began - 0.001) > fence.lease_epoch and not may_be_late:
            earlier = [
                at
                for at, _, command in history.requests
                if at < call.began and _is_copy(command, call.command)
            ]
            if not earlier and run not in seen:
                seen.add(run)
                history.violate(f"a former holder is heard: {call.name}", call.command, run)


def _is_copy(one: Any, other: Any) -> bool:
    """Compare a command with a holder's. Each try of a write has its own number."""
    if type(one) is not type(other) or one.fence is None:
        return False
    return replace(one, fence=replace(one.fence, write=other.fence.write, after=other.fence.after)) == other


def check_own_leases(outcome: Outcome, history: History) -> None:
    """A worker uses a lease for its own run only."""
    runs: dict[str, str] = {}
    for _, name, command in history.requests:
        fence = getattr(command, "fence", None)
        if fence and runs.setdefault(fence.lease_id, command.execution_id) != command.execution_id:
            history.violate(f"a lease is used for another run: {name}", command, command.execution_id)


def check_steps(outcome: Outcome, history: History) -> None:
    """A stored step does not run again under a live lease, also in the rerun of a run that has not succeeded."""
    begun_again: dict[str, float] = {}
    for at, name, command in history.requests:
        if name in ("execution.complete", "step.restart") or getattr(command, "from_step", None):
            begun_again.setdefault(command.execution_id, at)
    undone = {(note.run, note.name) for note in history.notes["undoing"]}
    anew_at = {
        command.execution_id: at for at, name, command in reversed(history.requests) if name == "step.restart"
    }

    def step_at(run: str, name: str, at: float) -> tuple[str, str, bool]:
        return run, name, at > anew_at.get(run, NEVER)

    stored_at: dict[tuple[str, str, bool], float] = {}
    for call in history.called("step.store"):
        for step in call.command.steps if call.is_ok else ():
            if step.outcome == "done":
                name = re.sub(r": try \d+$", "", step.name)
                stored_at.setdefault(step_at(call.command.execution_id, name, call.began), call.ended)
    for note in history.notes["begin"]:
        is_stored = any(
            stored_at.get(step_at(note.run, name, note.t), note.t) < note.t for name in note.names
        )
        if is_stored and outcome.epoch_at(note.run, note.t) <= note.epoch:
            may_repeat = (note.run, note.name) in undone or begun_again.get(note.run, note.t) < note.t
            if outcome.is_one_story(note.run) or (outcome.knows_its_steps(note.run) and not may_repeat):
                history.violate("a stored step runs again", note, note.run)


def _called_at(history: History, run: str, name: str) -> list[float]:
    """Return when a call got each of its runs."""
    first_at: dict[str, float] = {}
    for call in history.called("flow.call"):
        if call.is_ok and (call.command.execution_id, call.command.name) == (run, name):
            first_at.setdefault(call.reply.child_id, call.began)
    return [*first_at.values()]


def check_reruns(outcome: Outcome, history: History) -> None:
    """A rerun does not get the result of a step or call that was undone."""
    undone = defaultdict(list)
    # A function may go on after its undoing is cancelled, and nothing stores its end then.
    cancelled = outcome.called_off()
    for note in (each for each in history.notes["undone"] if each.run not in cancelled):
        undone[note.run, note.name].append(note.t)
    past = {(note.run, note.start) for note in history.notes["start"] if note.is_past}
    for note in history.notes["got"]:
        times = [at for at in undone.get((note.run, note.name), ()) if at < note.t]
        if times and (note.run, note.start) not in past and outcome.knows_its_steps(note.run):
            begun = [
                each.t for each in history.notes["begin"] if (each.run, each.name) == (note.run, note.name)
            ]
            begun += _called_at(history, note.run, note.name)
            is_live = outcome.leased_at[note.run].get(note.epoch, 0) > times[0]
            if is_live and note.value != "failed" and not any(at > times[0] for at in begun):
                history.violate("a rerun gets an undone result", note, note.run)


def check_rerun_members(outcome: Outcome, history: History) -> None:
    """Former failures of other members do not cancel a member that is rerun."""
    for run_id, run in outcome.runs.items():
        for rerun, end in pairwise(run.lease_events):
            is_at_once = rerun.name.value == "replay_initiated" and end.at_ms == rerun.at_ms
            if is_at_once and end.reason == "sibling_quorum_impossible":
                history.violate("a member is cancelled by its rerun", end, run_id)


def check_step_counts(outcome: Outcome, history: History) -> None:
    """A worker sends the number of steps only with new names. Valkey and Postgres rely on that."""
    stored: dict[tuple[str, str], Any] = {}
    anew = {each.execution_id for each in history.requested("step.restart")}
    answered = {id(call.command) for call in history.called("step.store")}
    unanswered = (each for each in history.requested("step.store") if id(each) not in answered)
    maybe_forgotten = {(each.execution_id, name) for each in unanswered for name in each.forget}
    first_calls = {id(call.command): call for call in reversed([*history.called("step.store")]) if call.is_ok}
    for call in (
        each for each in history.called("step.store") if first_calls.get(id(each.command), each) is each
    ):
        command, run = call.command, call.command.execution_id
        for name in command.forget:
            stored.pop((run, name), None)
        # A frozen worker gets its answer late, and the next holder may have forgotten those steps by then.
        is_in_order = outcome.epoch_at(run, call.ended) <= command.fence.lease_epoch
        for step in command.steps if call.is_ok and is_in_order else ():
            is_again = not _is_copy(stored.setdefault((run, step.name), command), command)
            is_again &= (run, step.name) not in maybe_forgotten
            if is_again and command.after is not None and run not in anew and outcome.is_one_story(run):
                history.violate("a stored name is sent as a new one", command, run)


WITHOUT_TIMERS = ("step", "wait", "call", "inbox", "spend", "first", "input", "mark")
"""Items whose values follow from no timer of asyncio."""


def check_values(outcome: Outcome, history: History) -> None:
    """A task gets the same values at each start."""
    latest: dict[tuple[str, str, int], Any] = {}
    kept = {(note.run, note.name) for note in history.notes["keeps"] if note.run in outcome.runs}

    def is_kept(note: Any) -> bool:
        """Whether a rerun has to keep a value: nothing of it was undone, and the run had not succeeded."""
        if (note.run, note.name) not in kept or not outcome.knows_its_steps(note.run):
            return False
        return all(each.state.value != "ended_success" for each in outcome.runs[note.run].attempts[:-1])

    for note in _until_stopped(history, "got"):
        was = latest.setdefault((note.run, note.name, note.life), note)
        if note.epoch < was.epoch:
            continue
        latest[note.run, note.name, note.life] = note
        # A failure is final only once the task has gone on; else the next attempt tries again.
        is_again = was.attempt != note.attempt or was.is_in_step
        is_open = "failed" in str(was.value) and is_again
        is_same_choice = was.name.startswith("first") and was.value[:1] == note.value[:1]
        if was.value != note.value and (is_same_choice or not was.name.startswith(WITHOUT_TIMERS)):
            is_open = is_open or not _has_gone_on(history, was) or _is_decided_anew(history, was, note)
        # Unstored results are read again.
        if was.value != note.value and "call" in f"{was.value} {note.value}":
            is_open = is_open or _has_rerun_below(outcome, history, note.run)
        if was.value != note.value and was.attempt != note.attempt and history.counts[note.run, "note fails"]:
            # A branch that failed outside of steps takes its numbered names later, or not at all.
            is_open = is_open or any(
                each.run == note.run and "turn" in each.names[0] for each in history.notes["begin"]
            )
        if was.value != note.value and not is_open and (outcome.is_same_story(was, note) or is_kept(was)):
            history.violate(f"a value changes: {note.name.rstrip('m0123456789.')}", (was, note), note.run)


def check_details(outcome: Outcome, history: History) -> None:
    """A failure or an answer has the same fields at each start of an attempt."""
    first: dict[tuple[str, str, int, int], Any] = {}
    for note in _until_stopped(history, "sees"):
        was = first.setdefault((note.run, note.name, note.life, note.attempt), note)
        has_changed = was.whole != note.whole and outcome.is_same_story(was, note)
        if has_changed and not _has_rerun_below(outcome, history, note.run):
            history.violate(
                f"details change: {note.name.rstrip('m0123456789.')}", (was.whole, note.whole), note.run
            )


def _until_stopped(history: History, event: str) -> list[Any]:
    """Leave out the notes of branches that outlast a stopped start. These begin nothing more, and get no turns."""
    stopped = {(end.run, end.start): end.t for end in history.notes["end"] if end.is_stopped}
    return [note for note in history.notes[event] if note.t <= stopped.get((note.run, note.start), note.t)]


def _has_rerun_below(outcome: Outcome, history: History, run: str) -> bool:
    calls = (call for call in history.called("flow.call") if call.is_ok and call.command.execution_id == run)
    replayed = {command.execution_id for command in history.requested("execution.replay")}
    if any(call.reply.child_id in replayed for call in calls):  # retention may have removed it
        return True
    rerun = (each for each in outcome.runs if outcome.was_rerun(each))
    return any(above.info.execution_id == run for each in rerun for above in outcome.lineage(each))


def _is_decided_anew(history: History, was: Any, note: Any) -> bool:
    """Whether a branch has failed an attempt outside of steps, or a failure between two notes took timers with it."""
    if note.attempt and history.counts[note.run, "note fails"]:
        return True
    stores = (each.command for each in history.called("step.store") if was.t <= each.began <= note.t)
    forgotten = [name for each in stores if each.execution_id == note.run for name in each.forget]
    # The values of these items do not show the failures and cancels that went along.
    is_hidden = was.name.startswith(("settle", "scope", "bound")) and len(forgotten) > 1
    cut = (name.removesuffix(": given up") for name in forgotten if name.endswith(": given up"))
    is_uncut = any(f"'{name}#" in str(note.value) and f"'{name}#" not in str(was.value) for name in cut)
    return is_hidden or is_uncut or any(name.startswith(EXPIRED) for name in forgotten)


def _has_gone_on(history: History, note: Any) -> bool:
    """Whether a step, call or wait began later under the same lease. Only then is an expired timer stored."""
    number = next(at for at, each in enumerate(history.notes["got"], 1) if each is note)
    begun = [
        (each.run, each.epoch, each.t)
        for each in history.notes["begin"]
        if history.got_before.get((each.run, each.name, each.epoch), number) >= number
    ]
    for call in history.called("flow.call", "suspension.suspend"):
        if call.is_ok and not getattr(call.command, "undoes", False):
            sent_at = history.sent_at.get(id(call.command), call.began)
            begun.append((call.command.execution_id, call.command.fence.lease_epoch, sent_at))
    return any((run, epoch) == (note.run, note.epoch) and at > note.t for run, epoch, at in begun)


def check_sleeps(outcome: Outcome, history: History) -> None:
    """No sleep ends early."""
    resumed = {command.execution_id for command in history.requested("suspension.resume")}
    began: dict[tuple[str, str, int], Any] = {}
    for note in history.notes["sleeps"]:
        began.setdefault((note.run, note.name, note.life), note)
    for note in history.notes["got"] if outcome.is_clock_steady else ():
        sleep = began.get((note.run, note.name, note.life))
        if sleep is not None and note.t < sleep.t + sleep.seconds - 0.05 and note.run not in resumed:
            history.violate("a sleep ends early", (sleep, note), note.run)


def check_ends(outcome: Outcome, history: History) -> None:
    """A run's end is the one that was acknowledged, and its result one that its task returned."""
    returned = defaultdict(lambda: [[BY_OPERATOR]])
    for note in history.notes["returns"]:
        returned[note.run].append(note.value)
    for run_id, run in outcome.runs.items():
        if run.info.public_state not in TERMINAL_STATES:
            continue
        if type(run.result).__name__ != f"Result{run.state.title()}":
            history.violate("state and result differ", (run.state, run.result), run_id)
        elif run.state == "completed" and run.is_of_task:
            value = run.result.result and json.loads(run.result.result.data)
            if value not in returned[run_id]:
                history.violate("a result that no task returned", run.result, run_id)
        if [each.attempt_index for each in run.attempts] != list(range(len(run.attempts))):
            history.violate("attempts have gaps", run.attempts, run_id)
    for call in history.called("execution.cancel", "execution.complete"):
        run_id = call.command.execution_id
        if call.is_ok and run_id in outcome.runs and outcome.is_one_story(run_id):
            state = outcome.runs[run_id].state
            if state != ("cancelled" if call.name == "execution.cancel" else "completed"):
                history.violate(f"an acknowledged end is lost: {call.name}", state, run_id)


def check_retries(outcome: Outcome, history: History) -> None:
    """A task is tried again at most as often as it says."""
    failed = defaultdict(set)
    for call in history.called("execution.fail"):
        if call.is_ok and call.command.fence is not None:
            failed[call.command.execution_id].add(call.command.fence.attempt_id)
    for run_id, attempts in failed.items():
        run = outcome.runs.get(run_id)
        began_anew = any(note.run == run_id and note.life for note in history.notes["start"])
        if run and run.is_of_task and outcome.is_one_story(run_id) and not began_anew:
            retries = OPTIONS[run.info.kind.removesuffix("-renamed")].get("retries", 0)
            if len(attempts) > retries + 1:
                history.violate("a task is tried too often", len(attempts), run_id)


def check_children(outcome: Outcome, history: History) -> None:
    """A called task does not begin long after its caller was cancelled."""
    if not outcome.is_clock_steady or history.requested("flow.cancel"):
        return
    outages = ("kill_server", "freeze_server", "store_away", "full_disk", "unknown_commits", "slow_store")
    submitted = history.submitted_by_tasks(outcome)
    for run_id, run in outcome.runs.items():
        caller = outcome.runs.get(run.info.flow_id)
        if caller is None or caller.state != "cancelled" or run_id in submitted or not run.is_of_task:
            continue
        since, until = (
            outcome.seconds(caller.info.completed_at_ms),
            max(outcome.leased_at[run_id].values(), default=0),
        )
        is_late = until > since + 1 and not history.had(*outages, since=since - 1, until=until)
        if is_late and outcome.is_one_story(run_id) and outcome.is_one_story(run.info.flow_id):
            history.violate("a task starts after its caller was cancelled", run.info, run_id)


def _undone_by_callers(history: History) -> dict[str, bool]:
    """Return the called runs whose callers undo them in their own way, and whether that was acknowledged."""
    promises = {
        (note.run, note.name): event == "promised"
        for event in ("promising", "promised")
        for note in history.notes[event]
    }
    calls = (call for call in history.called("flow.call") if call.is_ok)
    keys = {call.reply.child_id: (call.command.execution_id, call.command.name) for call in calls}
    return {child: promises[key] for child, key in keys.items() if key in promises}


def _is_to_be_undone(
    outcome: Outcome, submitted: set[str], by_callers: dict[str, bool], run_id: str | None
) -> bool | None:
    """Whether a run, or a task above it, did not succeed. None if one on the way was rerun or is removed."""
    while run_id in outcome.runs and outcome.is_one_story(run_id):
        run = outcome.runs[run_id]
        if run.info.lane != FLOW_LANE and run.state != "completed":
            return True
        parent = outcome.runs.get(run.info.flow_id)
        if run.info.flow_id is None:
            return False
        if run_id in by_callers:
            return False if by_callers[run_id] and outcome.is_one_story(run.info.flow_id) else None
        # A task that a successful run has submitted is on its own.
        if run_id in submitted and parent and parent.state == "completed":
            return False if outcome.is_one_story(run.info.flow_id) else None
        run_id = run.info.flow_id
    return None


def _has_failed_with_cause(outcome: Outcome, history: History, run: str) -> bool:
    """Whether its undoing or a caller's has lost too many workers, or its own replay ends before a local function.

    New steps end it, and so does the rerun of a call whose result is not stored. No replay repeats the cleanup after
    a worker has stopped the task, or the error of a branch outside of steps.
    """
    above = {each.info.execution_id for each in outcome.lineage(run)}
    failed = [
        (each.info.tags.get(UNDOES_TAG), each.result)
        for each in outcome.runs.values()
        if each.state == "failed"
    ]
    is_changed = has_changed(history, run) or was_tidied_in_a_drain(history, run)
    is_changed |= _has_lost_a_result(outcome, history, run)
    return any(
        (undone in above and result.category == "process_lost")
        or (undone == run and is_changed and "how local undoes this is not known" in result.message)
        for undone, result in failed
    )


def _has_lost_a_result(outcome: Outcome, history: History, run: str) -> bool:
    stores = (each for each in history.requested("step.store") if each.execution_id == run)
    below = (each for each in outcome.runs if each != run and outcome.runs[run] in outcome.lineage(each))
    is_read_again = any(step.name.endswith(": came") for each in stores for step in each.steps)
    return is_read_again and any(map(outcome.was_rerun, below))


def _is_of_newer_code(history: History, note: Any) -> bool:
    """Whether an undoing has made a promise with code that the run itself never had: that step has not begun."""
    starts = (each for each in history.notes["start"] if each.run == note.run and not each.is_past)
    return all(each.version != note.version for each in starts)


def _is_of_no_work(history: History, note: Any) -> bool:
    """Whether only an undoing's replay has made a promise, for a step that never began."""
    begun = ((each.run, each.name) for each in history.notes["begin"])
    return note.is_past and note.name.startswith("step") and (note.run, note.name) not in begun


def _find_due(history: History) -> dict[str, list[str]]:
    """Name the finished steps of each run whose registrations began before a report of their start, as of a pause."""
    reports = history.called(
        "execution.delay", "execution.fail", "execution.wait_children", "suspension.suspend"
    )
    reported_at = {
        (call.command.execution_id, call.command.fence.lease_epoch): call.began
        for call in reports
        if call.is_ok and call.command.fence and getattr(call.command, "category", "") != "attempt_timeout"
    }
    found = defaultdict(list)
    for note in history.notes["promising"]:
        if note.is_due and note.t < reported_at.get((note.run, note.epoch), 0):
            found[note.run].append(note.name)
    return found


def check_undoing(outcome: Outcome, history: History) -> None:
    """All that a failed run promised to undo is undone, the last first. Nothing of a successful run is."""
    names: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    first_at: dict[tuple[str, str, str], float] = {}
    past = {(note.run, note.start) for note in history.notes["start"] if note.is_past}
    for event in ("promising", "promised", "undone"):
        for note in history.notes[event]:
            if event == "promised" and (_is_of_newer_code(history, note) or _is_of_no_work(history, note)):
                continue
            if note.name not in names[note.run][event]:
                is_replayed = event != "undone" and (note.run, note.start) in past  # in no order of time
                unknown = NEVER if event == "promised" else -1.0
                first_at[note.run, event, note.name] = unknown if is_replayed else note.t
                names[note.run][event].append(note.name)
    submitted, by_callers = history.submitted_by_tasks(outcome), _undone_by_callers(history)
    due = _find_due(history)
    for run, of_run in names.items():
        promised, undone = [*of_run["promised"], *due[run]], of_run["undone"]
        is_to_be_undone = _is_to_be_undone(outcome, submitted, by_callers, run)
        if is_to_be_undone is False and undone:
            history.violate("a successful run is undone", undone, run)
        elif is_to_be_undone and _has_failed_with_cause(outcome, history, run):
            continue
        elif is_to_be_undone and not set(promised) <= set(undone) <= set(of_run["promising"]):
            history.violate("not all is undone", dict(of_run), run)
        elif is_to_be_undone and any(
            first_at.get((run, "promised", sooner), NEVER) <= first_at[run, "promising", later]
            for sooner, later in pairwise(undone)
        ):
            history.violate("steps are undone in another order", dict(of_run), run)


def check_undoing_of_reruns(outcome: Outcome, history: History) -> None:
    """A rerun that does not succeed either is undone as well: each promise is followed by its undoing."""

    def is_live(note: Any) -> bool:
        """A frozen worker may repeat a stored promise long after its lease has ended."""
        span = lease_span(outcome, note)
        return not note.is_past and not (span and outcome.is_exact and span[1] < note.t - 0.5)

    # A promise counts from its request: the answer may reach a frozen worker after the undoing.
    begun_at = {(note.run, note.start, note.name): note.t for note in history.notes["promising"]}
    promised = {
        (note.run, note.name): begun_at.get((note.run, note.start, note.name), note.t)
        for note in filter(is_live, history.notes["promised"])
    }
    undone_at = {(note.run, note.name): note.t for note in history.notes["undone"]}
    called_off = outcome.called_off()
    for (run_id, name), promised_at in promised.items():
        run = outcome.runs.get(run_id)
        if run is None or run.state == "completed" or not run.info.replay_count or run_id in called_off:
            continue
        if outcome.knows_its_steps(run_id) and not _has_failed_with_cause(outcome, history, run_id):
            has_succeeded = any(each.state.value == "ended_success" for each in run.attempts)
            if undone_at.get((run_id, name), 0) < promised_at and not has_succeeded:
                history.violate("a rerun is not undone", name, run_id)


def check_undoing_once(outcome: Outcome, history: History) -> None:
    """While no lease is lost, a step is not undone again before its task has come to it again."""
    promised = history.notes["promising"]
    undone, called_off = defaultdict(list), outcome.called_off()
    for note in history.notes["undone"]:
        undone[note.run, note.name].append(note.t)
    for (run, name), times in undone.items():
        attempts = {(note.attempt, note.life) for note in promised if (note.run, note.name) == (run, name)}
        if len(times) > max(1, len(attempts)) and run not in called_off and outcome.has_undone_in_one_go(run):
            history.violate("a step is undone more often than it was done", (name, times), run)


def check_undo_calls(outcome: Outcome, history: History) -> None:
    """An undo function gets its stored arguments."""
    stored = {(note.run, note.name) for note in history.notes["promised"] if not note.is_past}
    for undo in history.notes["undoing"]:
        if undo.is_replayed and (undo.run, undo.name) in stored and outcome.is_one_story(undo.run):
            history.violate("an undo function gets the arguments of a replay", undo, undo.run)


def check_signals(outcome: Outcome, history: History) -> None:
    """Messages arrive once and in order, and none is passed over. An approval has as many signers as it needs."""
    sent = defaultdict(dict)
    for note in history.notes["signalled"]:
        sent[note.run, note.name][note.value] = note
    first_life = {}
    for note in history.notes["got"]:
        if not note.name.startswith("inbox") or outcome.may_be_forgotten(note.run):
            continue
        values = [each for each in note.value if str(each).startswith("message")]
        if note.life == 0:
            first_life[note.run, note.name] = values
        elif outcome.is_one_story(note.run):
            values = [*first_life.get((note.run, note.name), ()), *values]
        known = sent[note.run, note.name]
        keys = [known[each].key if each in known else each for each in values]
        if len(set(keys)) < len(keys):
            history.violate("a message arrives twice", keys, note.run)
        for first, second in pairwise(known[each] for each in values if each in known):
            if first.began > second.t:
                history.violate("messages arrive in another order", (first, second), note.run)
        if outcome.is_one_story(note.run):
            last_at = max((known[each].began for each in values if each in known), default=0)
            missed = [
                each for each in known.values() if each.t < last_at and each.key == each.value not in values
            ]
            if missed:
                history.violate("a message is passed over", (note, missed), note.run)
    for note in history.notes["verdict"]:
        if note.approved and len({name.lower() for name in note.signers}) < note.needed:
            history.violate("an approval has too few signers", note, note.run)


def check_schedules(outcome: Outcome, history: History) -> None:
    """Each time of a schedule has at most one run. One that is left alone keeps to `overlap` and `catch_up`."""
    by_namespace = defaultdict(list)
    for run in outcome.runs.values():
        if "schedule.at" in run.info.tags:
            by_namespace[run.info.namespace].append(run.info)
    if history.requested("schedule.trigger") or not outcome.has_all_writes:
        return
    restoring_at = history.notes["restoring"][0].t
    changes = {
        repr(command): command
        for at, name, command in history.requests
        if name.startswith("schedule.") and name != "schedule.publish" and at < restoring_at
    }
    for infos in by_namespace.values():
        infos.sort(key=lambda info: info.tags["schedule.at"])
        times = [info.tags["schedule.at"] for info in infos]
        if len(set(times)) < len(times) and (outcome.is_clock_steady or len(changes) == 1):
            history.violate("a time of a schedule has two runs", times)
        if len(changes) != 1 or any(info.replay_count for info in infos):
            continue
        (schedule,) = changes.values()
        steps = {datetime.fromisoformat(b) - datetime.fromisoformat(a) for a, b in pairwise(times)}
        if schedule.overlap == "allow" and schedule.catch_up == "all" and len(steps) > 1:
            history.violate("a time of a schedule has no run", times)
        for first, second in pairwise(infos) if schedule.overlap != "allow" else ():
            if second.started_at_ms and second.started_at_ms < (first.completed_at_ms or 0):
                history.violate("runs of a schedule overlap", (first, second), second.execution_id)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
