"""Promises to clients that read streams, results and changes. A check's docstring states its promise."""

from __future__ import annotations

from collections import defaultdict

from flowfabric.contract.states import TERMINAL_STATES
from tests.simulator import relays
from tests.simulator.clients import BY_OPERATOR
from tests.simulator.history import History
from tests.simulator.lateness import CLOCK_FAULTS, LATE_S, was_delayed
from tests.simulator.machine import play_apart
from tests.simulator.outcome import Outcome
from tests.simulator.task_checks import has_new_code
from tests.simulator.tasks import app


def check_streams(outcome: Outcome, history: History) -> None:
    """A reader gets frames once and in order, and hears of each gap."""
    for note in history.notes["followed"]:
        places: dict[str, tuple[int, int]] = {}
        cursor = ""
        for frame in note.frames if outcome.has_all_writes else ():
            writer = frame.execution_id or note.run
            last, place = places.get(writer, (0, 0)), (frame.attempt_index, frame.sequence)
            is_left_out = "~" in cursor and writer[-12:] not in cursor
            if place <= last and is_left_out and outcome.was_rerun(writer):
                last = 0, 0  # it comes again from its beginning: see docs/concepts/stream.md
            cursor = frame.cursor
            expected = last[1] + 1 if frame.attempt_index == last[0] else 1
            if place <= last:
                history.violate("a frame arrives twice or out of order", (last, place), note.run)
            elif frame.sequence != expected and not frame.after_gap:
                history.violate("frames are missing without notice", (last, place), note.run)
            places[writer] = place
        run = outcome.runs.get(note.run)
        if note.end == "refused" and run is not None and outcome.has_all_writes:
            history.violate("a stream is refused", len(note.frames), note.run)
        if not (note.end == "ended" and run and run.frames and outcome.has_all_writes):
            continue
        if (
            outcome.is_one_story(note.run)
            and run.info.kind != "trimmed"
            and places.get(note.run)
            != (
                run.frames[-1].attempt_index,
                run.frames[-1].sequence,
            )
        ):
            history.violate("a stream ends before its last frame", (places, run.frames[-1]), note.run)


def check_logs(outcome: Outcome, history: History) -> None:
    """The log of a successful run that has lost no lease and was never delayed has each line once."""
    logged = defaultdict(list)
    for note in history.notes["logged"]:
        if note.is_in_step or note.name not in logged[note.run, note.attempt]:  # a step may be tried again
            logged[note.run, note.attempt].append(note.name)
    pauses = (*history.requested("execution.delay"), *history.requested("execution.wait_children"))
    # Neither is stored, so the next start is no replay.
    delayed = {command.execution_id for command in pauses}
    # A new step ends the replay, too.
    changes = history.notes["changes"]
    renamed = {note.run for note in changes if note.how == "rename" or has_new_code(history, note.run)}
    stores = history.requested("step.store")
    with_pauses = {each.execution_id for each in stores for step in each.steps if ": pause " in step.name}
    at_failovers = {  # lost lines are not written again
        call.command.execution_id
        for call in history.called("attempt.write_log")
        if history.had("failover", since=call.began, until=call.ended)
    }
    for run_id, run in outcome.runs.items():
        last = run.attempts[-1].attempt_index if run.attempts else 0
        is_plain = history.counts[run_id, "note returns"] and run_id not in delayed
        is_plain = is_plain and (outcome.is_calm or not run.lost_epochs)
        is_plain = is_plain and run_id not in at_failovers | renamed
        is_own_end = run.state == "completed" and BY_OPERATOR not in str(run.result)
        if is_own_end and logged[run_id, last] and is_plain and outcome.has_whole_attempts(run_id):
            stored = [line.text for line in run.lines if line.attempt_index == last and line.level == "info"]
            # One branch may get something new before another one has repeated its lines.
            may_race = history.counts[run_id, "note limits"] and not outcome.is_calm
            as_counted = set if may_race or run_id in with_pauses else sorted
            if as_counted(stored) != as_counted(logged[run_id, last]):
                history.violate("the log is not the task's", (stored, logged[run_id, last]), run_id)


def _is_prompt(history: History, since: float, until: float) -> bool:
    """Whether nothing has kept news from clients."""
    is_delayed = was_delayed(since, until, "lossy_network", "slow_network", "payloads_away")
    return not (is_delayed or history.had(*CLOCK_FAULTS))


def check_results(outcome: Outcome, history: History) -> None:
    """A client that waits for a run gets its end and its result, and soon."""
    for note in history.notes["awaited"]:
        run = outcome.runs.get(note.run)
        if run is None or run.info.public_state not in TERMINAL_STATES or not outcome.is_one_story(note.run):
            continue
        returned = [each.value for each in history.notes["returns"] if each.run == note.run]
        is_foreign = run.is_of_task and note.value not in (None, [BY_OPERATOR], *returned)
        if note.state not in (None, run.state) or is_foreign:
            history.violate("a client gets another end", (note, run.result), note.run)
        known_at = max(note.began, outcome.seconds(run.info.completed_at_ms))
        # A long poll that the network has lost is repeated only after its time.
        may_be_lost = history.had("lossy_network", since=note.began, until=note.t)
        if _is_prompt(history, note.t - LATE_S, note.t) and note.t > known_at + LATE_S and not may_be_lost:
            history.violate("a client hears of an end late", (note, run.info), note.run)


def check_changes(outcome: Outcome, history: History) -> None:
    """A reader of changes hears of each creation and each end of its namespace, in that order."""
    for note in history.notes["watched"] if outcome.is_clock_steady and outcome.has_all_writes else ():
        names = defaultdict(list)
        for _, change in note.changes:
            names[change.execution_id].append(change.name.value)
        read_until = max((outcome.seconds(change.at_ms) for _, change in note.changes), default=0)
        read_until -= 0.01 + history.longest_stall_s(read_until, note.t)
        is_prompt = _is_prompt(history, note.began, note.began) and _is_prompt(
            history, note.t - LATE_S, note.t
        )
        if is_prompt and not history.had("lossy_network", since=note.began, until=note.t):  # as for ends
            read_until = max(read_until, note.t - LATE_S)
        for run_id, run in outcome.runs.items():
            info, is_own = run.info, run.info.namespace == note.namespace
            if not is_own and run_id in names:
                history.violate("a reader hears of another namespace", info, run_id)
            if not (is_own and run.is_of_task and note.is_whole and outcome.knows_its_steps(run_id)):
                continue
            times = {"created": info.created_at_ms, run.state: info.completed_at_ms or 0}
            due = [name for name, at_ms in times.items() if note.began < outcome.seconds(at_ms) < read_until]
            if [name for name in dict.fromkeys(names[run_id]) if name in due] != due:
                history.violate("a reader misses a change", (due, names[run_id], info), run_id)


OF_RELAYS = ("task_cancelled", "process_lost", "not_undone")


def check_files(outcome: Outcome, history: History) -> None:
    """A file has its content wherever it is passed, and only a cancel keeps a run from passing it on."""
    missing = [each for each in history.faults if each.name == "payloads_missing"]
    for note in history.notes["reads"]:
        is_hidden = any(each.began <= note.t <= each.ended for each in missing)
        if note.problem and not (is_hidden and "is not in" in str(note.problem)):
            history.violate("a file has lost its content", note, note.run)
    for run_id, run in outcome.runs.items():
        is_failed = run.state == "failed" and run.info.kind in relays.KINDS
        if is_failed and run.result.category == "member_failed":  # a rerun may hide the member's cancel
            below = (each for each in outcome.runs if run in outcome.lineage(each))
            is_failed = not any(map(outcome.was_rerun, below))
        if is_failed and "cancelled" not in run.result.message and run.result.category not in OF_RELAYS:
            history.violate("a run that passes a file fails", run.result, run_id)
        shown = [(each.attempt_index, *each.value) for each in run.frames if run.info.kind in relays.KINDS]
        is_one_life = not history.counts[run_id, "note relays_anew"] and outcome.has_whole_attempts(run_id)
        if len(shown) > len({*shown}) and is_one_life:
            history.violate("a frame with a file is written again", shown, run_id)


OWN_FAILURES = ("it cannot be done", "not yet")
OF_FAILED_BRANCHES = ("asks no more for", "Time limits are numbered by function")
"""A branch has failed outside of steps. Others cleaned up in steps, or it takes their limit at the retry."""


def check_histories(outcome: Outcome, history: History) -> None:
    """`flowfabric check` has no finding for the code that has run a task so far."""
    has_reruns = history.requested("execution.replay", "execution.change_many") or history.had("failover")
    for note in history.notes["saved"]:
        starts = [each for each in history.notes["start"] if each.run == note.run and each.t <= note.t]
        versions = {each.version for each in starts}
        task = app(max(versions, default=1)).find(note.history.kind)
        if (
            len(versions) != 1
            or task is None
            or not task.signature.is_async
            or not outcome.has_whole_attempts(note.run)
        ):
            continue
        verdict = play_apart(note.history, task)
        if history.counts[note.run, "note fails"] and any(
            each in verdict.message for each in OF_FAILED_BRANCHES
        ):
            continue
        if verdict.outcome == "unknown" and "runs again" in verdict.message and has_reruns:
            continue
        if verdict.outcome != "goes_on" and not any(each in verdict.message for each in OWN_FAILURES):
            history.violate("check has a finding for the same code", (verdict, note.t), note.run)


def check_keyless_calls(outcome: Outcome, history: History) -> None:
    """A call without a key has its effect once. After an error it has none, unless the outcome is called unknown."""
    notes = history.notes["keyless"] if outcome.has_all_writes else []
    for note in notes:
        runs = {each.run for each in history.notes["begin"] if each.name == note.name}
        if len(runs) > note.most:
            history.violate("a submit has more runs than its caller was told", (note, runs))
    reports = [each for each in notes if each.name.startswith("report")]
    if reports and not sum(each.least for each in reports) <= outcome.reported <= sum(
        each.most for each in reports
    ):
        history.violate("usage from outside counts wrongly", (outcome.reported, reports))


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
