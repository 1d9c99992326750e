"""Promises to clients that read streams, results and changes. A check's docstring states its promise."""

from __future__ import annotations

from collections import defaultdict

from flowfabric.contract.states import TERMINAL_STATES
from tests.simulator.clients import BY_OPERATOR
from tests.simulator.history import History
from tests.simulator.lateness import CLOCK_FAULTS, DELAYING_FAULTS, LATE_S
from tests.simulator.outcome import Outcome


def check_streams(outcome: Outcome, history: History) -> None:
    """A reader gets frames once and in order, and hears of each gap."""
    for note in history.notes["followed"]:
        last = (0, 0)
        for frame in note.frames if outcome.has_all_writes else ():
            place = frame.attempt_index, frame.sequence
            expected = last[1] + 1 if frame.attempt_index == last[0] else 1
            if place <= last:
                history.violate("a frame arrives twice or out of order", (last, place), note.run)
            elif frame.sequence != expected and not frame.after_gap:
                history.violate("frames are missing without notice", (last, place), note.run)
            last = place


def _is_prompt(history: History) -> bool:
    """Whether nothing has kept news from clients."""
    return not history.had(*DELAYING_FAULTS, *CLOCK_FAULTS, "lossy_network", "slow_network", "payloads_away")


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
        if _is_prompt(history) and note.t > known_at + LATE_S:
            history.violate("a client hears of an end late", (note, run.info), note.run)


def check_changes(outcome: Outcome, history: History) -> None:
    """A reader of changes hears of each creation and each end of its namespace, in that order."""
    for note in history.notes["watched"] if outcome.is_clock_steady and outcome.has_all_writes else ():
        names = defaultdict(list)
        for _, change in note.changes:
            names[change.execution_id].append(change.name.value)
        read_until = max((outcome.seconds(change.at_ms) for _, change in note.changes), default=0) - 0.01
        read_until = max(read_until, (note.t - LATE_S) * _is_prompt(history))
        for run_id, run in outcome.runs.items():
            info, is_own = run.info, run.info.namespace == note.namespace
            if not is_own and run_id in names:
                history.violate("a reader hears of another namespace", info, run_id)
            if not (is_own and run.is_of_task and note.is_whole and outcome.is_one_story(run_id)):
                continue
            times = {"created": info.created_at_ms, run.state: info.completed_at_ms or 0}
            due = [name for name, at_ms in times.items() if note.began < outcome.seconds(at_ms) < read_until]
            if [name for name in dict.fromkeys(names[run_id]) if name in due] != due:
                history.violate("a reader misses a change", (due, names[run_id], info), run_id)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
