"""Steps that today's code makes otherwise than the journal has them, and that may be paid for twice.

A step is suspicious when it is new where the run has done another one that the task has not asked for. By default it
runs, and a warning follows if nothing asks for the other one; `on_changed_steps="ask"` has a person decide before.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.errors import FlowFabricError, Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import UNDOES_TAG, called_by, end_key
from flowfabric.contract.step import NOTE, StepDone, StepInfo, name_came, name_inside, short_name
from flowfabric.parameters import signature_of
from flowfabric.worker.attempt import Attempt, handled_error
from flowfabric.worker.in_step import SCOPE
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.step_names import name_for_step
from flowfabric.worker.step_records import (
    check_is_text,
    is_budget_question,
    name_given_up,
    name_left_open,
    tried_name,
)
from flowfabric.worker.steps import Steps, instantly
from flowfabric.worker.task_output import TaskLog

OnChangedSteps = Literal["ask", "run"]
Names = str | Sequence[str]
VARIABLE: Final = "FLOWFABRIC_ON_CHANGED_STEPS"
CANDIDATES_MAX: Final = 4
"""New steps that a warning or the questions offer as the renaming of one step."""
_QUESTION: Final = ": new or renamed"
_FORMER: Final = ": formerly"
_SUSPECT: Final = ": perhaps"
_NAME_BYTES_MAX: Final = limits.WAITPOINT_KEY_BYTES_MAX - len(_QUESTION)


def asks_by(option: object) -> bool:
    """Say whether a person decides: by a task's option, else by the setting for all.

    Raises: `Misuse` for another word.
    """
    value, where = (
        (option, "on_changed_steps") if option else (os.environ.get(VARIABLE, "").strip(), VARIABLE)
    )
    word = value.lower() if isinstance(value, str) else value
    if word not in ("ask", "run", ""):
        raise Misuse(f'{where} is "ask" or "run", not {value!r}')
    return word == "ask"


def former_names(function: Callable[..., Any], arguments: dict[str, Any]) -> Sequence[str]:
    """Take `formerly=` from the arguments of a step, unless its function has a parameter of that name."""
    if "formerly" not in arguments:
        return ()
    with suppress(TypeError, ValueError):
        if "formerly" in signature_of(function).parameters:
            return ()
    return names_in(arguments.pop("formerly"))


def names_in(formerly: Names | None) -> Sequence[str]:
    """Return one former name, or several, as a sequence."""
    return (formerly,) if isinstance(formerly, str) else tuple(formerly or ())


# Which name a run has for a step --------------------------------------------------------------------------------------


async def known_name(steps: Steps, name: str, formerly: Sequence[str] = ()) -> str:
    """Return the name under which the run keeps a step or call: a former one if it was begun as that."""
    if steps.run.lease.lease_epoch == 1:
        return name
    kept = await steps.journal.read()
    found = _name_in(steps, kept, name, formerly)
    if found != name and steps.undos is not None:
        await instantly(steps.run, steps.undos.rename(name, tried_name(found, kept.steps)))
    return found


async def known_first_try(steps: Steps, name: str, formerly: Sequence[str]) -> str:
    """Do the same for a key or an undo function. An approved renaming names the try that has the result."""
    found = await known_name(steps, name, formerly)
    return name if found == name else tried_name(found, (await steps.journal.read()).steps)


def known_step(steps: Steps, name: str, formerly: Sequence[str]) -> Awaitable[str]:
    """Do the same for a step's name as the handler gives it."""
    return known_name(steps, name_for_step(steps, name), [name_for_step(steps, each) for each in formerly])


def known_step_here(steps: Steps, name: str, formerly: Sequence[str]) -> str:
    """Do the same in the thread of a plain function, on the event loop only if the name may differ."""
    name, formerly = name_for_step(steps, name), [name_for_step(steps, each) for each in formerly]
    kept = steps.journal.kept
    is_same = kept is not None and _name_in(steps, kept, name, formerly) == name
    return (
        name
        if is_same or steps.run.lease.lease_epoch == 1
        else steps.run.block_on(known_name(steps, name, formerly))
    )


def _name_in(steps: Steps, kept: StoredJournal, name: str, formerly: Sequence[str]) -> str:
    if not isinstance(name, str):  # pyright: ignore[reportUnnecessaryIsInstance] -- `begin` refuses it
        return name
    if name in steps.renamed:
        return steps.renamed[name]
    chosen = kept.steps.get(_beside(name, _FORMER))
    if chosen is not None:
        formerly = (msgspec.json.decode(chosen.payload.data, type=str),)
    if not formerly or is_stored(steps, kept, name):
        return name
    if not kept.repeated.isdisjoint(formerly):
        steps.decided.add(name)
    undone = kept.undone.get(name)
    for former in formerly:
        known = kept.steps.get(former)
        is_undone = known is not None and undone is not None and undone.covers(known)
        is_begun = is_stored(steps, kept, former) or short_name(former) in kept.undos_by_name
        if is_begun and not is_undone and former not in steps.names:
            steps.renamed[name] = former
            if chosen is not None:  # its other tries are not requested
                steps.decided.add(tried_name(former, kept.steps))
            return former
    return name


def unique_name(steps: Steps, name: str) -> str:
    """Return a name that is not used yet. Each step numbers its inner names by itself: later starts skip them."""
    check_is_text(name)
    scope, kept = SCOPE.get(), steps.journal.kept
    if scope is None:
        found = steps.calls.take(name)
        while kept is not None and name_inside(found) in kept.steps:
            found = steps.calls.take(name)
        return found
    number = scope.counts[name] = scope.counts.get(name, 0) + 1
    if kept is not None and _is_unscoped(kept, steps.calls.next_free(name)):
        return steps.calls.take(name)
    return f"{name} in {short_name(steps.failures.step_of(scope.name))}" + (
        f" ({number})" if number > 1 else ""
    )


def watch_number(steps: Steps, plain: str, name: str) -> None:
    """Note a name of `ctx.unique_name`, and warn if a detour has used it: it has no arguments to compare."""
    detours = steps.failures.detours
    if SCOPE.get() is not None:
        return
    if steps.failures.may_be_known_here or steps.run.is_past:  # other branches keep their order
        detours.use(plain, name)
    stored = steps.journal.kept.steps.get(name) if steps.journal.kept is not None else None
    is_earlier = stored is not None and stored.attempt_index < steps.run.lease.attempt_index
    is_doubtful = is_earlier and name in detours and handled_error() is None
    if is_doubtful and not detours.has_warned and not steps.run.is_past:
        detours.has_warned = True
        TaskLog(steps.run).warning(
            f"{name!r} got its number after the failure of an earlier attempt, or beside undone work, so its stored "
            "result may belong to other work: put the item or purpose into the name"
        )


def _is_unscoped(kept: StoredJournal, name: str) -> bool:
    """Say whether a release that numbered all names together has stored this one inside of the unfinished step."""
    if name not in kept.steps or name in kept.after_failures:
        return False
    return not any(name_inside(each) in kept.steps for each in kept.steps)


def is_stored(steps: Steps, kept: StoredJournal, name: str) -> bool:
    """Say whether the journal has a step or call."""
    is_called = end_key(name, steps.run.lease.attempt_index) in kept.waitpoints
    return is_called or name in kept.steps or name_came(name) in kept.steps


def _beside(name: str, suffix: str) -> str:
    """Return the name of an entry that belongs to a step."""
    is_long = len(name.encode("utf-8", "replace")) > _NAME_BYTES_MAX
    return (hashlib.sha256(name.encode()).hexdigest() if is_long else name) + suffix


# New steps, and skipped ones ------------------------------------------------------------------------------------------


def left_of(steps: Steps, *, are_waits: bool = False) -> list[str]:
    """Return the names of steps that the run has done, or of its waits, and that the task has passed by."""
    kept = steps.journal.kept
    if kept is None or UNDOES_TAG in steps.run.lease.tags:  # no code of a task orders the steps of an undoing
        return []
    found = {  # of several tries the last one
        tried_name(name, kept.steps): name
        for name in steps.sequencer.passed_by
        if (name in kept.waitpoints) is are_waits and _is_skipped(steps, kept, name)
    }
    calls = () if are_waits else (each for each in _find_open_calls(steps) if each not in steps.decided)
    return [*sorted(found.values(), key=lambda name: kept.steps[name].number), *calls]


def _find_open_calls(steps: Steps) -> list[str]:
    """Name the calls that the run was waiting for, and that this start has not requested."""
    index, waiting = steps.run.lease.attempt_index, steps.calls.by_key
    names = steps.sequencer.open_calls
    return [name for name in names if not steps.was_requested(name) and end_key(name, index) not in waiting]


async def note_open_calls(steps: Steps) -> None:
    """Store that these calls are passed by. Else each later start would suspect its new steps, too."""
    if not steps.run.is_past and UNDOES_TAG not in steps.run.lease.tags:
        for name in _find_open_calls(steps):
            await steps.note(name_left_open(name), "")


def _is_skipped(steps: Steps, kept: StoredJournal, name: str) -> bool:
    """Say whether this start has not requested a stored step or wait that unchanged code requests."""
    step, base = kept.steps.get(name), tried_name(name, kept.steps)
    if step is None or not _is_handlers(step) or steps.was_requested(base) or base in steps.decided:
        return False
    is_optional = name in kept.begun_after_failures or name_inside(name) in kept.steps
    # It was cancelled while it was being stored, so this start may cancel it before it begins.
    is_optional |= kept.steps.get(name_given_up(name, 1), step).number > step.number
    is_optional |= name.startswith("first of ") and name.endswith(": at once")  # no work was done for it
    return not is_optional


def _is_handlers(step: StepInfo) -> bool:
    """Say whether the handler has named an entry, and not the engine."""
    name = step.name
    is_ours = name.endswith((_QUESTION, _FORMER)) or called_by(name) is not None or ": tell " in name
    return not (step.is_note or is_ours or is_budget_question(name))


async def suspect_of(steps: Steps, name: str) -> str | None:
    """Return the step that a new one may be a renaming of. It is stored, so that each start asks the same question."""
    kept = await steps.journal.read()
    stored, entry = kept.steps, _beside(name, _SUSPECT)
    if entry in stored:
        former = msgspec.json.decode(stored[entry].payload.data, type=str)
        is_left = is_stored(steps, kept, former) and not steps.was_requested(tried_name(former, stored))
        return former if is_left else None
    left = left_of(steps) + _find_rejected(steps, kept)
    if not left or name in kept.repeated or (missing := await _find_missing(steps, kept)) is None:
        return None
    former = next((each for each in left if tried_name(each, stored) in missing), left[0])
    await steps.note(entry, former)
    return former


def note_rejection(steps: Steps, kept: StoredJournal, former: str) -> None:
    """Keep a step under suspicion: the rejected one may have been added just before its renaming."""
    steps.rejected[former] = not _is_behind(steps, kept)


def _find_rejected(steps: Steps, kept: StoredJournal) -> list[str]:
    """Name the steps that get another question."""
    if not steps.rejected or not _is_behind(steps, kept):
        return []
    notes = [each.payload.data for name, each in kept.steps.items() if name.endswith(_SUSPECT)]
    names = (each for each in steps.rejected if not steps.was_requested(tried_name(each, kept.steps)))
    return [each for each in names if notes.count(msgspec.json.encode(each)) < CANDIDATES_MAX]


def _is_behind(steps: Steps, kept: StoredJournal) -> bool:
    """Say whether the run had reached a step or wait that lies ahead. Each new step before that is new code."""
    keys = (key for key, each in kept.waitpoints.items() if not (each.is_early or key in steps.inboxes))
    own = (called_by(key) or key for key in keys if not (key.endswith(_QUESTION) or is_budget_question(key)))
    return bool(left_of(steps)) or not all(steps.was_requested(each) or each in steps.decided for each in own)


async def _find_missing(steps: Steps, kept: StoredJournal) -> set[str] | None:
    """Try the task out, and name the stored steps that it passes by. None: the new step is only one more."""
    # Imported here because it tries tasks out, and so needs what runs them.
    from flowfabric.worker.history import read_history  # noqa: PLC0415
    from flowfabric.worker.history_check import play  # noqa: PLC0415

    run: Any = steps.run
    missing: set[str] = set()
    try:
        history = await read_history(run.reads, run.lease.execution_id, steps.now_ms())
    except FlowFabricError:  # this worker may not read it
        return missing
    played = await asyncio.to_thread(
        play, history, run.task, repeated=kept.repeated, on_missing=missing.update
    )
    return None if played.outcome == "goes_on" else missing


def question_about(name: str, former: str) -> tuple[str, str]:
    """Return how a person is asked about a new step: the name of the wait, and the text."""
    return _beside(name, _QUESTION), (
        f"The code of this task has changed: it comes to {name!r}, which is new, where this run has done "
        f"{former!r}. Approve to take the result of {former!r} for {name!r}, which does not "
        f"run then. Reject to run {name!r} as a new step."
    )


async def approve_renaming(steps: Steps, name: str, former: str) -> None:
    """Have a new name stand for a former one from now on, also in `ctx.undo`: one payment has one refund."""
    steps.rejected.pop(former, None)
    steps.renamed[name] = former
    await known_name(steps, name)  # first: after a crash here, the next start comes to the answer again
    entry = StepDone(name=_beside(name, _FORMER), payload=Payload(msgspec.json.encode(former), NOTE))
    await steps.sequencer.store(entry)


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
    if steps is None or kept is None or run.is_past:
        return
    if steps.reuse is not None and not isinstance(error, Exception):
        TaskLog(run).warning(f"the task went on after this error, and the step did not run: {steps.reuse}")
    if run.ran_out_of_time and (skipped := [name for name in kept.steps if _is_skipped(steps, kept, name)]):
        TaskLog(run).warning(
            f"asyncio.wait_for has no time left, and the task has skipped {skipped[0]!r}, which this run has done. It "
            "may take another way than before: use asyncio.timeout, or pass max(seconds, 0.001)"
        )
    for name, other in steps.reordered.items():
        is_expected = name in kept.after_failures or tried_name(other, kept.steps) in kept.repeated
        if not is_expected and (name not in kept.steps or _is_handlers(kept.steps[name])):
            why = "the code has changed, or took much longer outside of its steps"
            why = "a branch may have undone work to repeat" if kept.repeated else why
            TaskLog(run).warning(
                f"{name!r} came before {other!r} at an earlier start, and after it now: {why}. A choice by their order "
                "may differ: ctx.first stores a choice"
            )
            break
    if steps.sequencer.outrun and not kept.repeated:
        _warn_of_lost_race(steps, kept)
    if kept.repeated.intersection(steps.new) - steps.names:
        return  # the task may come to the rest when its undone work has ended
    for are_waits, begun in ((False, steps.new), (True, steps.new_waits)):
        if begun:
            _warn_of_new(steps, kept, begun, are_waits=are_waits)


def _warn_of_new(steps: Steps, kept: StoredJournal, begun: Sequence[str], *, are_waits: bool) -> None:
    """Warn of new names beside a stored one that the task has passed by."""
    names = dict.fromkeys(tried_name(name, steps.names) for name in begun if not name.endswith(_QUESTION))
    new = [name for name in names if name not in steps.decided and name not in kept.repeated]
    new = [name for name in new if name_given_up(name, 1) not in kept.steps]
    rejected = [name for name, is_open in steps.rejected.items() if is_open and not are_waits]
    if not new or not (left := left_of(steps, are_waits=are_waits) or rejected):
        return
    name, former = new[0], tried_name(left[0], kept.steps)
    what, cure = "asked" if are_waits else "done", "keep its name"
    if name in steps.calls.by_key.values():
        cure += ', give its task formerly=, or use on_changed_steps="ask"'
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
