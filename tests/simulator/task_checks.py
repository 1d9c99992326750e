"""Promises to the code of a task, checked on the whole history. A check's docstring states its promise."""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from itertools import pairwise
from typing import Any

from flowfabric import PermanentError, StepFailed
from flowfabric.contract.conditions import keys_of
from flowfabric.contract.errors import Refused
from flowfabric.contract.lease import NO_KIND
from flowfabric.contract.relations import UNDOES_TAG, called_by
from flowfabric.contract.transient import TRANSIENT
from flowfabric.contract.versions import version_of
from flowfabric.payloads.settings import KEYS
from flowfabric.worker.leases import DRAINING, loss_reason
from flowfabric.worker.step_records import name_given_up
from tests.simulator import sagas, scripted
from tests.simulator.clients import BY_OPERATOR
from tests.simulator.history import History
from tests.simulator.lateness import CLOCK_FAULTS, was_delayed
from tests.simulator.loop import now
from tests.simulator.outcome import NEVER, Outcome
from tests.simulator.reviewing import QUESTION

STEP_MAX_S = 10
TRANSIENT_NAMES = [each.__name__ for each in TRANSIENT]
UNPINNING_FAULTS = (
    *("freeze_worker", "cut_worker", "kill_server", "freeze_server", "failover", "unknown_commits"),
    "stray_requests",
    *CLOCK_FAULTS,
)
"""A live worker may seem dead, or a server may stop or fail between a lease and taking it back."""
NETWORK_FAULTS = ("lossy_network", "slow_network", "cut_worker", "freeze_worker", "payloads_away")
STEP_ERRORS = {
    "PermanentError",
    "ConnectionError",
    "RetryableError",
    "StepFailed",
    "TimeoutError",
    "BudgetExhausted",
    "TaskFailed",
    "TaskExpired",
    "TaskCancelled",
}
CATEGORIES = {
    "rejected",
    "handler_error",
    "permanent_error",
    "member_failed",
    "attempt_timeout",
    "budget_exhausted",
    "process_lost",
    "task_expired",
    "task_cancelled",
    "",
}
OF_SCRIPTS = {"suspension_timeout", "max_reclaims_exceeded"}


def check_paid_work(outcome: Outcome, history: History) -> None:
    """A step that has ended does not run again if its worker then reported a wait or a failure."""
    reported = {}
    for call in history.called("suspension.suspend", "execution.delay", "execution.fail"):
        is_cut = getattr(call.command, "category", "") in ("attempt_timeout", "process_lost")
        if call.is_ok and call.command.fence and not is_cut:
            reported.setdefault((call.command.execution_id, call.command.fence.lease_epoch), call.began)
    done = {
        (note.run, note.name): note
        for note in reversed(history.notes["did"])
        if not note.may_be_cut
        and note.t < reported.get((note.run, note.epoch), 0) < (note.by.died_at or NEVER)
    }
    for note in history.notes["begin"]:
        was = done.get((note.run, note.name))
        if was is not None and note.epoch > was.epoch and outcome.is_same_story(was, note):
            history.violate("a finished step runs again", (was, note), note.run)


def check_repeated_steps(outcome: Outcome, history: History) -> None:
    """A step that has not failed begins again only after a lost lease, or if it did not fit into a drain."""
    worked = {(note.run, note.name, note.number): note.t for note in history.notes["worked"]}
    succeeded = {(note.run, note.name, note.number) for note in history.notes["did"]}
    interrupted = {each.execution_id for each in history.requested("execution.fail") if not each.fence}
    interrupted |= {note.run for note in history.notes["cuts"]}
    releases = [*history.called("lease.release")][::-1]
    released = {(each.command.execution_id, each.command.fence.lease_epoch): each.began for each in releases}
    # A step may end between the deadline of a drain and the release, which may follow a renewal.
    for end in history.notes["end"]:
        gap_s = (
            0.2 if any(each.by == end.by and each.t <= end.t for each in history.notes["hurried"]) else 0.03
        )
        if end.is_stopped and 0 < released.get((end.run, end.epoch), 0) - end.t < gap_s:
            released[end.run, end.epoch] = end.t
    delays = {
        (each.execution_id, each.fence.lease_epoch)
        for each in history.requested("execution.delay", "execution.wait_children")
        if each.fence
    }
    stopped_in_pauses = delays & {(end.run, end.epoch) for end in history.notes["end"] if end.is_stopped}
    latest: dict[tuple[str, str], Any] = {}
    for note in history.notes["begin"]:
        step, run = (note.run, note.name), outcome.runs.get(note.run)
        was, latest[step] = latest.get(step), note
        if not was or not run or was.may_be_cut or note.run in interrupted:
            continue
        ended_at = worked.get((*step, was.number))
        has_failed = ended_at is not None and (*step, was.number) not in succeeded
        if (
            has_failed
            or min(was.epoch, note.epoch) in run.lost_epochs
            or not outcome.is_same_story(was, note)
        ):
            continue
        is_drained = any(
            (each.lease_epoch, each.reason) == (was.epoch, DRAINING) for each in run.lease_events
        )
        is_drained = is_drained or (note.run, was.epoch) in stopped_in_pauses
        did_fit = ended_at and ended_at < released.get((note.run, was.epoch), NEVER)  # a thread works on
        # A second request to stop cancels at once, and may overtake the end of a thread.
        did_fit = did_fit and all(
            (each.by, each.t) != (was.by, ended_at) for each in history.notes["hurried"]
        )
        if not is_drained or (did_fit and not was_delayed(ended_at, ended_at + 1, *NETWORK_FAULTS)):
            history.violate("a step runs again without a cause", (was, note), note.run)


def check_lives(outcome: Outcome, history: History) -> None:
    """A run that has begun anew does its steps again, and keeps their results as before."""
    values: dict[tuple[str, str], dict[int, Any]] = defaultdict(dict)
    repeating = {note.run for note in history.notes["repeats"]}
    for note in history.notes["got"]:
        is_kept = re.fullmatch(r"step[^.]*", note.name) and "#" in str(note.value)
        if (
            note.run in repeating
            and is_kept
            and outcome.knows_its_steps(note.run)
            and not outcome.was_rerun(note.run)
        ):
            by_life = values[note.run, note.name]
            was = by_life.setdefault(note.life, note.value)
            if was != note.value or by_life.get(1 - note.life) == note.value:
                history.violate("a step of another life counts", (by_life, note), note.run)


def check_starts_end(outcome: Outcome, history: History) -> None:
    """No task function hangs in a live process. A plain one may outlast its run by a step."""
    seen_at = {
        note.run: note.t
        for note in sorted((*history.notes["got"], *history.notes["begin"]), key=lambda note: note.t)
    }
    ended = {(note.run, note.start) for note in history.notes["end"]}
    for note in history.notes["start"]:
        if (
            (note.run, note.start) not in ended
            and not note.by.is_dead
            and not history.had("cut_worker", since=now() - STEP_MAX_S)  # it has yet to hear of its loss
            and max(note.t, seen_at.get(note.run, 0)) < now() - STEP_MAX_S
        ):
            history.violate("a task function never ends", note, note.run)


def check_step_keys(outcome: Outcome, history: History) -> None:
    """A step keeps its key until it is rerun. It has a new one once it is undone, and shares it with no other."""
    cancelled = outcome.called_off()
    of_key: dict[str, Any] = {}
    of_step: dict[tuple[str, str, int], Any] = {}
    for note in history.notes["keyed"]:
        first, step = of_key.setdefault(note.key, note), (note.run, note.name, note.life)
        if (first.run, first.name, first.life) != step:
            history.violate("two steps share a key", (first, note), note.run)
        if not outcome.knows_its_steps(note.run):
            continue
        was = of_step.setdefault(step, note)
        if was.key != note.key and not outcome.was_rerun(note.run):
            history.violate("the key of a step changes", (was, note), note.run)
        leased_at = outcome.leased_at[note.run].get(note.epoch, 0)
        undone = (each for each in history.notes["undone"] if (each.run, each.name) == step[:2])
        if note.run not in cancelled and any(first.t < each.t < leased_at for each in undone):
            history.violate("an undone step keeps its key", (first, note), note.run)


def check_once(outcome: Outcome, history: History) -> None:
    """A call has one child. While no lease is lost, nothing is undone twice."""
    children = defaultdict(set)
    for call in history.called("flow.call"):
        if call.is_ok and call.command.name != "undo":
            inputs = b" ".join(
                member.input.data for member in call.command.members
            )  # no two calls have the same
            name = inputs if b'"plan":[{' in inputs else call.command.name
            run = call.command.execution_id
            children[run, name, outcome.was_rerun(run) and call.command.fence.attempt_id].add(
                call.reply.child_id
            )
    began_anew = {note.run for note in history.notes["start"] if note.life}
    began_anew |= {note.run for note in history.notes["relays_anew"]}
    # A step that is renamed without `formerly` runs again, and its branch takes other numbers.
    renamed = {note.run for note in history.notes["changes"] if note.how == "rename"}
    for (run, name, _), ids in children.items():
        is_same = run not in began_anew and not (run in renamed and has_new_code(history, run))
        if len(ids) > 1 and outcome.has_whole_attempts(run) and is_same:
            history.violate("a call has two children", (name, sorted(ids)), run)
    undone = Counter((note.run, note.name) for note in history.notes["undone"])
    for (run, name), count in undone.items():
        above = (each.info.execution_id for each in outcome.lineage(run))
        if count > 1 and outcome.has_undone_in_one_go(run) and all(map(outcome.is_one_story, (run, *above))):
            history.violate("a step is undone twice", name, run)


def check_answers(outcome: Outcome, history: History) -> None:
    """A call returns the result of its own arguments."""
    for note in history.notes["answered"]:
        marks = {value[-1] for value in note.values if isinstance(value, list)} - {note.name, BY_OPERATOR}
        # A branch has failed outside of steps where it had got further before.
        is_warned = marks and history.counts[note.run, "note fails"] and outcome.was_rerun(note.run)
        is_warned = is_warned and any(note.run in line and "now gets" in line for line in history.warnings)
        if marks and not is_warned and outcome.knows_its_steps(note.run):
            history.violate("a call gets the result of another", note, note.run)


def check_numbered_steps(outcome: Outcome, history: History) -> None:
    """A step that `ctx.unique_name` has named returns its own result."""
    for note in history.notes["swapped"]:
        may_detour = history.counts[note.run, "note holds"] or history.counts[note.run, "note tidies"]
        is_warned = (outcome.was_rerun(note.run) or may_detour) and any(
            note.run in line and "got its number" in line for line in history.warnings
        )
        if outcome.knows_its_steps(note.run) and not is_warned and not has_changed(history, note.run):
            history.violate("a step gets the result of another", note, note.run)


def check_cleanups(outcome: Outcome, history: History) -> None:
    """A step in a `finally` block does not run when its task is suspended, or stopped by its worker."""
    allowed = {(note.run, note.name, note.epoch) for note in history.notes["may_clean"]}
    for note in history.notes["begin"]:
        if note.name.endswith(".cleanup") and (note.run, note.name, note.epoch) not in allowed:
            history.violate("a task cleans up too early", note, note.run)


def check_unreadable(outcome: Outcome, history: History) -> None:
    """A start that could not read a value neither completes nor fails its run: that is left to another worker."""
    starts = {note.lease_id for note in history.notes["cannot_read"]}  # epochs repeat after a failover
    for command in history.requested("execution.complete", "execution.fail") if starts else ():
        is_late = getattr(command, "category", "") == "attempt_timeout"  # other steps were let finish
        if command.fence and not is_late and command.fence.lease_id in starts:
            history.violate("a run ends of a missing value", command, command.execution_id)


def check_timeouts(outcome: Outcome, history: History) -> None:
    """A wait does not time out early, nor if its answer was acknowledged in time."""
    began: dict[tuple[str, str, int], Any] = {}
    for note in history.notes["waits"]:
        began.setdefault((note.run, note.name, note.life), note)
    resumed = {command.execution_id for command in history.requested("suspension.resume")}
    for note in history.notes["got"] if outcome.is_clock_steady else ():
        wait = began.get((note.run, note.name, note.life))
        values = note.value if isinstance(note.value, list) else [note.value]
        if wait is None or "late" not in values or note.run in resumed or not outcome.is_one_story(note.run):
            continue
        # An inbox counts by the store's clock as the worker knows it, which lags by the time that an answer took.
        lag = next(
            each.t for each in history.notes["start"] if (each.run, each.start) == (wait.run, wait.start)
        )
        lag -= outcome.leased_at[wait.run].get(wait.epoch, lag)
        is_slow = any(
            each.name == "slow_network" and each.began < wait.t < each.ended + 5 for each in history.faults
        )
        lag = max(lag, (is_slow or outcome.has_own_clock) * 1.0) * wait.name.startswith("inbox")
        ends_at = wait.t + wait.timeout - 0.05 - max(0, lag)
        answers = [
            each
            for each in history.notes["signalled"]
            if (each.run, each.name) == (note.run, note.name) and each.key == each.value and each.t < ends_at
        ]
        if note.life:  # the former life has taken some
            former = [
                each.value
                for each in history.notes["got"]
                if (each.run, each.name, each.life) == (note.run, note.name, 0)
            ]
            answers = [each for each in answers if not any(each.value in taken for taken in former)]
        if note.t < ends_at:
            history.violate("a wait times out early", (wait, note), note.run)
        elif len(answers) > values.index("late"):
            history.violate("a wait times out despite its answer", (wait, note, answers), note.run)


def check_suspensions(outcome: Outcome, history: History) -> None:
    """A suspended task waits for each of its open waits, unless a question or the rerun of a call has stopped it."""
    callers = find_callers_of_reruns(outcome, history)
    for note in history.notes["suspends"]:
        keys = keys_of(note.condition)
        if note.run in callers and len(keys) == 1 and all(map(called_by, keys)):
            continue
        if note.name in keys or any(key.startswith("budget") or QUESTION in key for key in keys):
            continue
        # A loser of `ctx.first` only waits for its cancel while the winner's undone call is made again.
        stores = (each for each in history.requested("step.store") if each.execution_id == note.run)
        names = (step.name for each in stores for step in each.steps)
        if not (outcome.was_rerun(note.run) and name_given_up(note.name, 1) in names):
            history.violate("a suspension leaves out a wait", note, note.run)


def check_output(outcome: Outcome, history: History) -> None:
    """The last attempt of a successful run has each frame that its task wrote, once and in order."""
    written = defaultdict(dict)
    for note in history.notes["streamed"]:
        written[note.run, note.attempt].setdefault(tuple(note.value))
    excused = {each.execution_id for each in history.requested("execution.complete") if not each.fence}
    # A choice of `ctx.first` that counts as a large value takes time to read, so other branches write first.
    excused |= {
        each.execution_id
        for each in history.requested("step.store")
        if any(step.name.startswith("first of") and b'"large"' in step.payload.data for step in each.steps)
    }
    for run_id, run in outcome.runs.items():
        is_whole = run.state == "completed" and run.info.kind != "trimmed" and run_id not in excused
        if is_whole and run.is_of_task and run.attempts and outcome.has_whole_attempts(run_id):
            last = run.attempts[-1].attempt_index
            frames = [each for each in run.frames if each.attempt_index == last]
            # A step that is tried again writes again.
            kept = dict.fromkeys(
                (tuple(each.value), not each.correlation_id and each.sequence) for each in frames
            )
            stored = [value for value, _ in kept]
            if stored != list(written[run_id, last]):
                history.violate(
                    "the stream is not the task's output", (stored, written[run_id, last]), run_id
                )


def check_shown_output(outcome: Outcome, history: History) -> None:
    """A page that follows a successful run ends with the output of each finished part once, over all attempts."""
    by_operator = {each.execution_id for each in history.requested("execution.complete") if not each.fence}
    anew = {note.run for note in history.notes["start"] if note.life}
    for run_id, run in outcome.runs.items():
        is_whole = run.state == "completed" and run.info.kind != "trimmed" and run_id not in by_operator
        if is_whole and run.is_of_task and outcome.has_whole_attempts(run_id):
            own = [note for note in history.notes["streamed"] if note.run == run_id]
            # An earlier attempt may have gone another way, by a time limit that its failure has taken back.
            starts = [note for note in history.notes["start"] if note.run == run_id and not note.is_past]
            last = {note.life: note.attempt for note in sorted(starts, key=lambda note: note.epoch)}
            got = {
                note.name
                for note in history.notes["got"]
                if note.run == run_id and (note.is_in_step or note.attempt == last.get(note.life))
            }
            wanted = {tuple(note.value) for note in own if note.value[0] in got}
            shown = Counter(tuple(each.value) for each in run.shown if tuple(each.value) in wanted)
            if run_id not in anew and (twice := [value for value, count in shown.items() if count > 1]):
                history.violate("a page shows output twice", twice, run_id)
            lost = wanted - shown.keys()
            if (
                lost
                and lost - _find_unfinished_output(history, run_id, run)
                and not has_new_code(history, run_id)
            ):
                history.violate("a page lacks output", sorted(lost), run_id)


def _find_unfinished_output(history: History, run_id: str, run: Any) -> set[Any]:
    """Return the output of earlier attempts in steps that have never succeeded."""
    stores = (call.command for call in history.called("step.store") if call.is_ok)
    steps = [step for each in stores if each.execution_id == run_id for step in each.steps]
    done = {f"step: {step.name.partition(': try ')[0]}" for step in steps if step.outcome == "done"}
    earlier = (each for each in run.frames if each.attempt_index < run.attempts[-1].attempt_index)
    in_steps = (each for each in earlier if (each.correlation_id or "").startswith("step: "))
    return {tuple(each.value) for each in in_steps if each.correlation_id not in done}


def check_errors(outcome: Outcome, history: History) -> None:
    """A task gets no error that it has not caused, but for the loss of its lease. No run fails for another reason."""
    for note in history.notes["raises"]:
        for error in _leaves(note.error):
            is_own = isinstance(error, ConnectionError | PermanentError)
            is_of_step = isinstance(error, StepFailed) and error.kind in STEP_ERRORS
            is_over = loss_reason(error) is not None or "this attempt has ended" in str(error)
            is_away = isinstance(error, TRANSIENT) or getattr(error, "kind", "") in TRANSIENT_NAMES
            is_over = is_over or (is_away and _is_dropped(history, note))
            is_own |= isinstance(error, TimeoutError) and _has_other_numbers(outcome, history, note.run)
            if not (is_own or is_of_step or is_over):
                history.violate(f"a task gets {type(error).__name__}", (error, note), note.run)
    for run_id, run in outcome.runs.items():
        known = CATEGORIES | (OF_SCRIPTS if run.info.kind == scripted.KIND else set())
        if run.state == "failed" and run.result.category not in known:
            is_excused = run.result.category == "not_undone" and _may_not_undo(run.result, outcome, history)
            if not is_excused:
                history.violate(f"a run fails as {run.result.category}", run.result, run_id)


def _has_other_numbers(outcome: Outcome, history: History, run: str) -> bool:
    """Whether a numbered step may get the name of one that a time limit has cut off, or a limit has moved."""
    lines = "".join(line for line in history.warnings if run in line)
    is_warned = (
        "was undone, and is not done again" in lines or "Time limits are numbered by function" in lines
    )
    return (
        is_warned
        or ("got its number" in lines and outcome.was_rerun(run))
        or not outcome.knows_its_steps(run)
    )


def is_answer(error: object) -> bool:
    return isinstance(error, Refused) and not isinstance(error, TRANSIENT)


def _is_dropped(history: History, note: Any) -> bool:
    """Whether a worker knew by then that the lease was lost. It gives up repeating a call at that point."""
    is_refused = any(
        is_answer(call.reply) and call.ended <= note.t
        for call in history.called("lease.renew")
        if (call.command.execution_id, call.command.fence.lease_epoch) == (note.run, note.epoch)
    )
    return is_refused or any(
        -1 < at - note.t < 0.01 and "attempt_dropped" in line and note.run in line
        for at, line in history.lines
    )


def _leaves(error: BaseException) -> list[BaseException]:
    inner = getattr(error, "exceptions", None)
    return [leaf for each in inner for leaf in _leaves(each)] if inner else [error]


def was_tidied_in_a_drain(history: History, run: str) -> bool:
    """Whether a run has begun a cleanup under a lease that its worker then handed back."""
    released = (each for each in history.requested("lease.release") if each.execution_id == run)
    epochs = {each.fence.lease_epoch for each in released}
    return any(note.run == run and note.epoch in epochs for note in history.notes["tidies"])


def _may_not_undo(result: Any, outcome: Outcome, history: History) -> bool:
    """Whether code has changed, an operator has stopped an undoing or rerun a call, or a task ended as it failed."""
    undoings = [run for run in outcome.runs.values() if UNDOES_TAG in run.info.tags]
    is_unsure = "there may be more to undo, but the task raised" in result.message
    is_unsure |= "the task does not end, and works outside" in result.message and bool(history.notes["idles"])
    is_unsure |= sagas.REFUSAL in result.message or "Rerun this run when that has succeeded" in result.message
    is_unsure |= "its function has failed before" in result.message and any(
        sagas.REFUSAL in run.result.message for run in undoings if run.state == "failed"
    )
    is_unsure |= "was rerun since" in result.message and any(map(outcome.was_rerun, outcome.runs))
    if "how local undoes" in result.message:
        is_unsure |= any(was_tidied_in_a_drain(history, note.run) for note in history.notes["tidies"])
        is_unsure |= has_changed(history, outcome.runs[result.execution_id].info.tags.get(UNDOES_TAG, ""))
    return is_unsure or history.had("deploy", "canary") or any(run.state == "cancelled" for run in undoings)


def find_callers_of_reruns(outcome: Outcome, history: History) -> set[str]:
    """Return the runs with a call that was rerun, also if retention has removed it."""
    calls = (call for call in history.called("flow.call") if call.is_ok)
    return {call.command.execution_id for call in calls if outcome.was_rerun(call.reply.child_id)}


def has_changed(history: History, run: str) -> bool:
    """Whether a run's code took another way: by a new version, or an error of a branch outside of steps."""
    return has_new_code(history, run) or history.counts[run, "note fails"] > 0


def has_new_code(history: History, run: str) -> bool:
    return len({note.version for note in history.notes["changes"] if note.run == run}) > 1


def check_secrets(outcome: Outcome, history: History) -> None:
    """With keys, no argument, result, message or error of a task reaches a server."""
    for _, name, command in history.requests if os.environ.get(KEYS) else ():
        if found := re.search(r'"do"|\d#\d|"message \d|no answer|not yet|\["stream', repr(command)):
            history.violate(f"a value is not encrypted: {name}", (found[0], command))


def check_versions(outcome: Outcome, history: History) -> None:
    """A run stays with its version while a worker of that version lives and claims."""
    if history.notes["marks_dead"]:
        return
    well_until = min((each.began for each in history.faults if each.name in UNPINNING_FAULTS), default=NEVER)
    starts, claims = defaultdict(list), defaultdict(list)
    # An operator may hit the lease of another version before the store has taken it back.
    ended = history.requested("lease.revoke", "execution.fail")
    revoked = {command.execution_id for command in ended if getattr(command, "fence", None) is None}
    revoked |= {note.run for note in history.notes["cannot_read"]}  # handed back for any other worker
    # A worker has to hand back a lease that a failing store could not check, and may be killed first.
    for call in history.called("lease.claim"):
        is_killed = history.had("kill_worker", since=call.ended, until=call.ended + 3)
        if call.is_ok and is_killed and version_of(call.command.worker_instance):
            revoked |= {lease.execution_id for lease in call.reply.leases if lease.version is None}
    for note in history.notes["start"]:
        is_anywhere = note.kind != "special"  # the old version may have no worker with its capability
        if (
            is_anywhere
            and not note.is_past
            and note.t < min(well_until, outcome.leased_at[note.run].get(note.epoch, 0) + 1)
        ):
            starts[note.run].append(note)
    for at, name, command in history.requests:
        if name == "lease.claim" and command.kinds != (NO_KIND,):  # a draining worker recovers leases so
            claims[command.namespace, command.worker_instance].append(at)
    for run, notes in starts.items():
        for first, second in pairwise(notes):
            has_left = first.version != second.version and first.epoch < second.epoch
            for (namespace, instance), times in claims.items() if has_left else ():
                is_of_version = namespace == first.namespace and instance.endswith(f":v-{first.version}")
                is_alive = times[0] < first.t and times[-1] > second.t + 1
                if is_of_version and is_alive and not outcome.was_rerun(run) and run not in revoked:
                    history.violate("a run leaves its version", (first, second, instance), run)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
