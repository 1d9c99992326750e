"""Steps that today's code makes otherwise than the journal has them, and that may be paid for twice.

A step is suspicious when it is new where the run has done another one that the task has not asked for. By default it
runs, and `change_warnings` warns if nothing asks for the other one; `change_questions` has a person decide before.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse
from flowfabric.contract.relations import UNDOES_TAG, called_by, end_key
from flowfabric.contract.step import StepInfo, find_outer_step, key_name, name_came, name_inside, short_name
from flowfabric.parameters import signature_of
from flowfabric.worker.attempt import handled_error
from flowfabric.worker.call_names import Use, with_number
from flowfabric.worker.in_step import SCOPE
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.raised import failure_behind
from flowfabric.worker.step_names import name_for_step
from flowfabric.worker.step_records import (
    QUESTION,
    StepFailed,
    check_is_text,
    is_budget_question,
    may_be_passed_by,
    name_given_up,
    names_of_cleanup,
    tried_name,
)
from flowfabric.worker.steps import Steps, instantly
from flowfabric.worker.task_output import TaskLog

OnChangedSteps = Literal["ask", "run"]
Names = str | Sequence[str]
VARIABLE: Final = "FLOWFABRIC_ON_CHANGED_STEPS"
CANDIDATES_MAX: Final = 4
"""New steps that a warning or the questions offer as the renaming of one step."""
FORMER: Final = ": formerly"
_NAME_BYTES_MAX: Final = limits.WAITPOINT_KEY_BYTES_MAX - len(QUESTION)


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


def names_in(formerly: str | Collection[str] | None) -> Sequence[str]:
    """Return one former name, or several, as a sequence."""
    return (formerly,) if isinstance(formerly, str) else tuple(formerly or ())


# Which name a run has for a step --------------------------------------------------------------------------------------


async def known_name(steps: Steps, name: str, formerly: Sequence[str] = ()) -> str:
    """Return the name under which the run keeps a step or call: a former one if it was begun as that."""
    if steps.run.lease.lease_epoch == 1:
        return name
    kept = await steps.journal.read()
    found = _name_in(steps, kept, name, formerly)
    if found != name and steps.undos is not None and steps.undos.has(name):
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
    if name in steps.departures.renamed:
        return steps.departures.renamed[name]
    chosen = kept.steps.get(name_beside(name, FORMER))
    if chosen is not None:
        formerly = (msgspec.json.decode(chosen.payload.data, type=str),)
    if not kept.repeated.isdisjoint(formerly):
        steps.departures.decided.add(name)
    if not formerly or is_stored(steps, kept, name):
        return name
    undone = kept.undone.get(name)
    for former in formerly:
        known = kept.steps.get(former)
        is_undone = known is not None and undone is not None and undone.covers(known)
        is_begun = is_stored(steps, kept, former) or short_name(former) in kept.undos_by_name
        is_begun = is_begun or (_was_cancelled(kept, former) and not _was_cancelled(kept, name))
        is_begun = is_begun or (undone is None and _has_only_key_of(kept, former, name))
        if is_begun and not is_undone and former not in steps.names:
            steps.departures.renamed[name] = former
            if chosen is not None:  # its other tries are not requested
                steps.departures.decided.add(tried_name(former, kept.steps))
            return former
    return name


def _has_only_key_of(kept: StoredJournal, former: str, name: str) -> bool:
    """Say whether a step has its key by a former name. Undone by another name, it would keep that key in a rollback."""
    is_known = key_name(name) in kept.keys or short_name(name) in kept.undos_by_name
    return key_name(former) in kept.keys and not is_known and not _was_cancelled(kept, name)


def _was_cancelled(kept: StoredJournal, name: str) -> bool:
    given_up = name_given_up(name, 1)
    return any(each in kept.steps for each in (given_up, *names_of_cleanup(given_up)))


def unique_name(steps: Steps, name: str) -> str:
    """Return a name that is not used yet. Each step numbers its inner names by itself: later starts skip them."""
    check_is_text(name)
    scope, kept = SCOPE.get(), steps.journal.kept
    if scope is None:
        found = steps.calls.take(name)
        while steps.has_note(name_inside(found)):
            found = steps.calls.take(name)
        return found
    number = scope.counts[name] = scope.counts.get(name, 0) + 1
    own = _name_inner(steps, name, number, steps.failures.step_of(scope.name))
    if (
        kept is not None
        and name_inside(own) not in kept.steps
        and _is_unscoped(kept, steps.calls.next_free(name))
    ):
        return steps.calls.take(name)
    return own


def _name_inner(steps: Steps, name: str, number: int, outer: str) -> str:
    """Return a numbered name inside of a step.

    The second one in "ask" and the first one in "ask (2)" are both "x in ask (2)". The later one gets another form.
    """
    usual, other = (
        with_number(f"{name} in {short_name(outer)}", number),
        f"{name} ({number}) in {short_name(outer)}",
    )
    if steps.has_note(name_inside(other)):
        return other
    stored = find_outer_step(usual, steps.journal.kept.steps) if steps.journal.kept is not None else None
    return usual if steps.calls.outer_steps.setdefault(usual, stored or outer) == outer else other


def watch_number(steps: Steps, plain: str, name: str) -> None:
    """Note a name of `ctx.unique_name`, and warn if a detour has used it: it has no arguments to compare."""
    detours = steps.failures.detours
    if SCOPE.get() is not None:
        return
    steps.failed_branches.note_number(Use(plain, name, detours.is_first(name)))
    use = detours.use(plain, name, failures=None if steps.run.is_past else steps.failures.find_influence())
    if use is not None:
        use.digest = _name_cause(steps) or "no error"
    stored = steps.journal.kept.steps.get(name) if steps.journal.kept is not None else None
    is_earlier = stored is not None and stored.attempt_index < steps.run.lease.attempt_index
    if not (is_earlier and name in detours) or detours.has_warned or steps.run.is_past:
        return
    # The cleanup of the same failure gets the same number again, unless other branches clean up beside it.
    has_rivals = steps.run.is_branched and with_number(plain, 2) in detours
    if has_rivals or not detours.had_cause(name, _name_cause(steps)):
        detours.has_warned = True
        TaskLog(steps.run).warning(
            f"{name!r} got its number after the failure of an earlier attempt, or beside undone work, so its stored "
            "result may belong to other work: put the item or purpose into the name"
        )


def _name_cause(steps: Steps) -> str:
    """Return a label for the error that the handler is handling; empty without one."""
    if (error := handled_error()) is None:
        return ""
    failed = failure_behind(error) or error
    if isinstance(failed, StepFailed):
        return f"after {short_name(steps.failures.step_of(failed.name))}"
    return f"in {type(error).__name__}"


def _is_unscoped(kept: StoredJournal, name: str) -> bool:
    """Say whether a release that numbered all names together has stored this one inside of the unfinished step."""
    # Behind undone work, new steps begin before the stored ones of other branches have been requested.
    if name not in kept.steps or name in kept.after_failures or kept.repeated:
        return False
    return not any(name_inside(each) in kept.steps for each in kept.steps)


def is_stored(steps: Steps, kept: StoredJournal, name: str) -> bool:
    """Say whether the journal has a step or call."""
    is_called = end_key(name, steps.run.lease.attempt_index) in kept.waitpoints
    return is_called or name in kept.steps or name_came(name) in kept.steps


def name_beside(name: str, suffix: str) -> str:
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
        if (name in kept.waitpoints) is are_waits and is_skipped(steps, kept, name)
    }
    calls = (
        () if are_waits else (each for each in find_open_calls(steps) if each not in steps.departures.decided)
    )
    return [*sorted(found.values(), key=lambda name: kept.steps[name].number), *calls]


def find_open_calls(steps: Steps) -> list[str]:
    """Name the calls that the run was waiting for, and that this start has not requested."""
    index, waiting = steps.run.lease.attempt_index, steps.calls.by_key
    names = steps.sequencer.open_calls
    return [name for name in names if not steps.was_requested(name) and end_key(name, index) not in waiting]


def is_skipped(steps: Steps, kept: StoredJournal, name: str) -> bool:
    """Say whether this start has not requested a stored step or wait that unchanged code requests."""
    step, base = kept.steps.get(name), tried_name(name, kept.steps)
    if step is None or not is_handlers(step) or steps.was_requested(base) or base in steps.departures.decided:
        return False
    is_optional = name in kept.begun_after_failures or name_inside(name) in kept.steps
    return not (is_optional or may_be_passed_by(step, kept.steps))


def is_handlers(step: StepInfo) -> bool:
    """Say whether the handler has named an entry, and not the engine."""
    name = step.name
    is_ours = name.endswith((QUESTION, FORMER)) or called_by(name) is not None or ": tell " in name
    return not (step.is_note or is_ours or is_budget_question(name))
