"""Promises about a rerun from a step. The step is `PIVOT`, in the middle of a plan that undoes nothing."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile
from typing import Any

from tests.simulator.history import History
from tests.simulator.outcome import NEVER, Outcome

PIVOT = "step.pivot"


def _reruns(outcome: Outcome, history: History) -> Iterator[Any]:
    """Yield the notes of such reruns, where nothing else has rerun the run."""
    for note in history.notes["redone"] if outcome.is_clock_steady else ():
        is_alone = not history.requested("execution.change_many")
        if is_alone and note.run in outcome.runs and outcome.knows_its_steps(note.run):
            yield note


def check_values(outcome: Outcome, history: History) -> None:
    """Items before the step have their values, and steps from there on run again."""
    for rerun in _reruns(outcome, history):
        # Another operator may start the run over when the rerun has succeeded.
        others = (
            call.began
            for call in history.called("execution.replay")
            if call.command.execution_id == rerun.run and call.may_have_worked and not call.command.from_step
        )
        until = min((at for at in others if at > rerun.t), default=NEVER)
        notes = [each for each in history.notes["got"] if each.run == rerun.run and each.t < until]
        first = {each.name: each.value for each in notes if each.epoch == rerun.epoch}
        rerun_attempt = min((each.attempt for each in notes if each.epoch > rerun.epoch), default=0)
        for note in (each for each in notes if each.epoch > rerun.epoch and each.name in first):
            is_same_code = not history.counts[rerun.run, "note fails"]  # a rerun resets the count of retries
            # Without the later steps a caught failure is not final, so a failed attempt of the rerun forgets it.
            is_open = "failed" in str(first[note.name]) and note.attempt > rerun_attempt
            if note.name in rerun.before and note.value != first[note.name] and is_same_code and not is_open:
                history.violate("a rerun changes an earlier value", (first[note.name], note), note.run)
            is_later = note.name in rerun.after and note.name.startswith(("step", "nested"))
            if is_later and note.value == first[note.name] and "#" in str(note.value):
                history.violate("a rerun keeps a later step", note, note.run)


def check_work(outcome: Outcome, history: History) -> None:
    """Nothing is done or called before the step runs again.

    Exceptions: a step that was left unfinished or ran beside it, and a failure just before an error outside of steps.
    """
    for rerun in _reruns(outcome, history):
        if history.counts[rerun.run, "note leaves_behind"] or history.counts[rerun.run, "note fails"]:
            continue
        begun = [
            each for each in history.notes["begin"] if each.run == rerun.run and each.epoch > rerun.epoch
        ]
        ended = {each.name: each.t for each in reversed(history.notes["did"]) if each.run == rerun.run}
        raised = (each.epoch for each in history.notes["raises"] if each.run == rerun.run)
        is_retry = begun and any(rerun.epoch < epoch < begun[0].epoch for epoch in raised)
        has_failed = begun and begun[0].name not in ended
        writes = (each for each in history.requested("step.store") if each.execution_id == rerun.run)
        names = [step.name for each in writes if each.fence.lease_epoch <= rerun.epoch for step in each.steps]
        was_beside = begun and f"{begun[0].name}: given up" in dropwhile(PIVOT.__ne__, names)
        if (
            begun
            and ended.get(begun[0].name, 0) < ended[PIVOT]
            and not (is_retry and has_failed)
            and not was_beside
        ):
            history.violate("a rerun repeats an earlier step", begun[0], rerun.run)
        # A called run that an operator has started over may have lost its result.
        is_touched = any(
            each.info.execution_id == rerun.run
            for command in history.requested("execution.replay")
            for each in [*outcome.lineage(command.execution_id)][1:]
        )
        for call in history.called("flow.call") if begun and not is_touched else ():
            command = call.command
            if command.execution_id == rerun.run and command.fence.lease_epoch > rerun.epoch:
                if call.began < begun[0].t and not any(each.kind == "brief" for each in command.members):
                    history.violate("a rerun repeats an earlier call", command.name, rerun.run)
                break


def check_messages_of_reruns(outcome: Outcome, history: History) -> None:
    """A run that is rerun after an end without success passes over no message in any of its lives."""
    dropped = {
        command.execution_id
        for _, name, command in history.requests
        if name == "execution.complete" or getattr(command, "from_step", None)
        if getattr(command, "fence", None) is None
    }
    for run_id, run in outcome.runs.items():
        has_succeeded = any(each.state.value == "ended_success" for each in run.attempts[:-1])
        if (
            not run.info.replay_count
            or has_succeeded
            or run_id in dropped
            or not outcome.knows_its_steps(run_id)
        ):
            continue
        taken = {(note.name, note.value) for note in history.notes["takes"] if note.run == run_id}
        sent = [note for note in history.notes["signalled"] if note.run == run_id and note.key == note.value]
        for note in sent:
            later = (each for each in sent if each.name == note.name and each.began > note.t)
            if (note.name, note.value) not in taken and any(
                (each.name, each.value) in taken for each in later
            ):
                history.violate("a rerun passes over a message", note, run_id)


CHECKS = [check_messages_of_reruns, check_values, check_work]
