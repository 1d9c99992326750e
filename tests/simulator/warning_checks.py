"""Warnings and questions about the code of a task have a cause."""

from __future__ import annotations

import re

from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.step import NOTE, name_inside
from tests.simulator.history import History
from tests.simulator.outcome import Outcome
from tests.simulator.reviewing import QUESTION
from tests.simulator.task_checks import find_callers_of_reruns, has_changed

OF_RERUNS = "was undone(,| and is)|the rerun does not come to its|undone work|retention has removed its run"
RUN_AGAIN = "has run again since this task got"


def check_warnings(outcome: Outcome, history: History) -> None:
    """Correct code is not warned of. Events of the worker's own have names, and warnings about code are sentences."""
    with_new_values = {  # by a rerun from one of their steps, or of a task below them
        run.info.execution_id
        for each in history.requested("execution.replay")
        for run in [*outcome.lineage(each.execution_id)][0 if each.from_step else 1 :]
    }
    with_new_values |= find_callers_of_reruns(outcome, history)
    for line in history.warnings:
        found = re.search(r"event=['\"]([^=]* [^=]* [^=]* .*) execution_id='([^']+)'", line)
        if not found or not outcome.knows_its_steps(found[2]) or has_changed(history, found[2]):
            continue
        if len({note.version for note in history.notes["saga"] if note.run == found[2]}) > 1:
            continue
        if "is undone with its stored arguments" in found[1] and (
            found[2] not in outcome.runs
            or outcome.runs[found[2]].info.tags[UNDOES_TAG] in with_new_values
            or history.counts[outcome.runs[found[2]].info.tags[UNDOES_TAG], "note drifts"]
        ):
            continue
        if re.search(OF_RERUNS, found[1]) and outcome.was_rerun(found[2]):
            continue
        if found[2] in with_new_values and any(
            RUN_AGAIN in each and found[2] in each for each in history.warnings
        ):
            continue  # with another result the task may take another way
        source = re.match(r"its input has a new result of (\S+),", found[1])
        if source and (outcome.was_rerun(source[1]) or _is_beside_a_rerun(outcome, found[2])):
            continue
        is_idle = "at asyncio.sleep (loop.py" in found[1] and history.counts[found[2], "note idles"]
        is_limited = "the time limit in line" in found[1] and history.counts[found[2], "note limits"]
        is_left = "had not ended when" in found[1] and history.counts[found[2], "note leaves_behind"]
        is_racy = " came before " in found[1] and history.counts[found[2], "note has_threads"]
        may_detour = any(
            history.counts[found[2], f"note {each}"]
            for each in ("holds", "limits", "drops_a_failure", "tidies", "fails")
        )
        if "got its number after" in found[1]:
            is_racy = may_detour or outcome.has_forgotten_timers(found[2])
            is_racy = is_racy or _follows_a_shared_turn(history, found[2], found[1].split("'")[1])
        if "Time limits are numbered by function" in found[1]:
            is_racy = history.counts[found[2], "note fails"]
        if not (is_idle or is_limited or is_left or is_racy) and not _is_left_by_gather(
            history, found[2], found[1]
        ):
            history.violate("correct code is warned of", found[1], found[2])


def _is_beside_a_rerun(outcome: Outcome, run: str) -> bool:
    """Whether another member of its workflow was rerun. A third one may then win their race."""
    flow_id = outcome.runs[run].info.flow_id if run in outcome.runs else ""
    return any(
        each.info.flow_id == flow_id and each.info.replay_count
        for key, each in outcome.runs.items()
        if key != run
    )


def _follows_a_shared_turn(history: History, run: str, name: str) -> bool:
    """Whether a step was first stored after a turn with a failure and another end. Either may have woken its branch."""
    shared = set()
    for each in (each for each in history.requested("step.store") if each.execution_id == run):
        if any(step.name == name for step in each.steps):
            return each.fence.attempt_id in shared
        outcomes = [step.outcome for step in each.steps if step.payload.content_type != NOTE]
        if "failed" in outcomes and len(outcomes) > 1:
            shared.add(each.fence.attempt_id)
    return False


def _is_left_by_gather(history: History, run: str, warning: str) -> bool:
    """Whether a warning is of an inner step that runs on, as `gather` lets it after the failure of another."""
    left = re.search(r'(?:\("([^"]+)"\)|ctx.submit\(\S+) had not ended when the task returned', warning)
    stores, calls = (
        [each for each in history.requested(op) if each.execution_id == run]
        for op in ("step.store", "flow.call")
    )
    names = left and {*map(name_inside, [left[1]] if left[1] else [each.name for each in calls])}
    return bool(names) and any(step.name in names for each in stores for step in each.steps)


def check_questions(outcome: Outcome, history: History) -> None:
    """No person has to decide about steps of code that has not changed."""
    for command in history.requested("suspension.create_waitpoint"):
        run = command.execution_id
        if command.key.endswith(QUESTION) and outcome.knows_its_steps(run) and not has_changed(history, run):
            history.violate("correct code stops for a question", command, run)


CHECKS = [check_warnings, check_questions]
