"""Warnings in the log of a run whose task has departed from the journal, as after a renaming."""

from __future__ import annotations

from collections.abc import Sequence

from flowfabric.contract.relations import UNDOES_TAG, called_by
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.changed_steps import (
    CANDIDATES_MAX,
    is_handlers,
    is_skipped,
    is_stored,
    left_of,
)
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.replay.timers import Timer, TimerId, timers_in
from flowfabric.worker.step_records import (
    QUESTION,
    name_given_up,
    tried_name,
)
from flowfabric.worker.steps import Steps
from flowfabric.worker.task_output import TaskLog


def warn_if_called_before(steps: Steps, name: str) -> None:
    """Warn of a step in the place of a call with a large result. Only a call can read that."""
    kept = steps.journal.kept
    if kept is not None and kept.steps and kept.large_call(name) is not None:
        TaskLog(steps.run).warning(
            f"step {name!r} runs, although a call of that name has succeeded: its result was too large to store"
        )


def warn(run: Attempt, error: BaseException | None) -> None:
    """Warn in the run's log if this start of the handler has departed from the journal. It has ended with `error`."""
    steps: Steps | None = run.steps
    kept = steps.journal.kept if steps is not None else None
    if steps is None or kept is None or run.is_past or steps.calls.awaits_rerun:
        return
    if steps.reuse is not None and not isinstance(error, Exception):
        TaskLog(run).warning(f"the task went on after this error, and the step did not run: {steps.reuse}")
    if run.ran_out_of_time and (skipped := [name for name in kept.steps if is_skipped(steps, kept, name)]):
        TaskLog(run).warning(
            f"asyncio.wait_for has no time left, and the task has skipped {skipped[0]!r}, which this run has done. It "
            "may take another way than before: use asyncio.timeout, or pass max(seconds, 0.001)"
        )
    is_undoing = UNDOES_TAG in run.lease.tags  # it makes no choice by the order of its steps
    for name, other in () if is_undoing else steps.departures.reordered.items():
        is_expected = name in kept.after_failures or tried_name(other, kept.steps) in kept.repeated
        if not is_expected and (name not in kept.steps or is_handlers(kept.steps[name])):
            why = "the code has changed, or took much longer outside of its steps"
            why = "a branch may have undone work to repeat" if kept.repeated else why
            TaskLog(run).warning(
                f"{name!r} came before {other!r} at an earlier start, and after it now: {why}. A choice by their order "
                "may differ: ctx.first stores a choice"
            )
            break
    if steps.sequencer.outrun and not kept.repeated:
        _warn_of_lost_race(steps, kept)
    if moved := describe_moved_limit(steps):
        TaskLog(run).warning(moved)
    cut_off = (steps.calls.by_key.get(name, name) for name in steps.sequencer.outrun)
    if name := next((name for name in cut_off if name in kept.repeated and name in kept.undone), None):
        TaskLog(run).warning(
            f"{name!r} was undone, and is not done again: a time limit or race around it had ended before the rerun. "
            "To repeat it, rerun from an earlier step"
        )
    if kept.repeated.intersection(steps.departures.new) - steps.names:
        return  # the task may come to the rest when its undone work has ended
    for are_waits, begun in ((False, steps.departures.new), (True, steps.departures.new_waits)):
        if begun:
            _warn_of_new(steps, kept, begun, are_waits=are_waits)


def _warn_of_new(steps: Steps, kept: StoredJournal, begun: Sequence[str], *, are_waits: bool) -> None:
    """Warn of new names beside a stored one that the task has passed by."""
    names = dict.fromkeys(tried_name(name, steps.names) for name in begun if not name.endswith(QUESTION))
    new = [name for name in names if name not in steps.departures.decided and name not in kept.repeated]
    new = [name for name in new if name_given_up(name, 1) not in kept.steps]
    rejected = [name for name, is_open in steps.departures.rejected.items() if is_open and not are_waits]
    if not new or not (left := left_of(steps, are_waits=are_waits) or rejected):
        return
    name, former = new[0], tried_name(left[0], kept.steps)
    what, cure = "asked" if are_waits else "done", "keep its name"
    if name in steps.calls.by_key.values():
        cure += ', give its task formerly=, or use on_changed_steps="ask"'
    elif name in steps.departures.nodes:
        cure += (
            ' and its place in the graph, or use on_changed_steps="ask". If the code is unchanged, a checkpointer has '
            "kept the work of an earlier start: begin each start at one checkpoint, which a step returns"
        )
    elif not (are_waits or name.startswith("first of ")):
        cure = f'write ctx.step("{name}", ..., formerly="{former}"), or use on_changed_steps="ask"'
    if new[1:]:
        cure += f". Its new name may also be {' or '.join(map(repr, new[1:CANDIDATES_MAX]))}"
    if kept.repeated and not steps.sequencer.is_single:
        cure += ". If the code is unchanged, repeating undone work has changed a race or a time limit"
    TaskLog(steps.run).warning(
        f"{name!r} is new, and nothing asks any more for {former!r}, which this run has {what}. If they are "
        f"the same, it is {what} twice: {cure}"
    )


def _warn_of_lost_race(steps: Steps, kept: StoredJournal) -> None:
    """Warn of a new name that may be that of a stored step or wait, and has come too late for a race or time limit."""
    former = next(iter(left_of(steps) or left_of(steps, are_waits=True)), None)
    name = next((each for each in steps.sequencer.outrun if not is_stored(steps, kept, each)), None)
    if name is not None and former is not None:
        TaskLog(steps.run).warning(
            f"{name!r} is new, and nothing asks any more for {tried_name(former, kept.steps)!r}, which this run has "
            "done. If they are the same, the task has lost its result: it has cancelled the new one, as in a race. "
            "Keep the name, or pass formerly= to a step"
        )


def _stored_timers(kept: StoredJournal) -> set[TimerId]:
    return {timer_id for entry in kept.timers for timer_id in timers_in(entry)}


def find_replayed_timers(steps: Steps, kept: StoredJournal) -> list[Timer]:
    """Return the timers that have fired in this start because an earlier one has stored that."""
    stored = _stored_timers(kept)
    timers = (each for each, _ in steps.sequencer.causes if isinstance(each, Timer))
    return [timer for timer in timers if timer.has_fired and timer.id in stored]


def describe_moved_limit(steps: Steps) -> str:
    """Describe a stored expiry that has gone to a new step or wait, or to none; empty if there is no such expiry."""
    kept, uncut = steps.journal.kept, steps.departures.uncut
    if kept is None or kept.repeated or kept.undone or not uncut:
        return ""
    stored = _stored_timers(kept)
    fired = find_replayed_timers(steps, kept)
    cure = "Time limits are numbered by function: set a new one in a function of its own, or use ctx.first"
    for name in steps.sequencer.outrun if not all(timer.site.is_sleep for timer in fired) else ():
        if not is_stored(steps, kept, name) and name_given_up(name, 1) not in kept.steps:
            return (
                f"{called_by(name) or name!r} is cancelled before it begins, by the time limit that cut off "
                f"{next(iter(uncut))!r} at an earlier start. {cure}"
            )
    for name in (name for name, goes_on in uncut.items() if goes_on and len(fired) < len(stored)):
        # A replay may cancel a branch before it comes to the step, and meet that entry when it begins the step again.
        is_begun = is_stored(steps, kept, name) or name in kept.waitpoints
        if not is_begun and name_given_up(name, 2) not in kept.steps:
            return f"{name!r} begins again without the time limit that cut it off at an earlier start. {cure}"
    return ""
