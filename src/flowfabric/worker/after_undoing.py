"""The start of a rerun after an undoing: where it goes on, and whether it may.

It fails as `not_undone` where it would keep a result of which a part is undone, or do again a deed that is not.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from itertools import dropwhile
from typing import Final

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import called_by
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import (
    NOTE,
    TO_UNDO,
    Journal,
    StepDone,
    StepInfo,
    StepList,
    find_outer_step,
    name_came,
    short_name,
)
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.call_names import Use, with_number
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.step_records import undone_by
from flowfabric.worker.task_output import TaskLog
from flowfabric.worker.undone import (
    BRANCHES,
    NOT_KEPT,
    Undoer,
    UndoRecord,
    find_undone,
    life_of,
    read_left,
    read_undoers,
    undone_name,
    with_outer,
    without_life,
)

NAMED_MAX: Final = 5


async def find_first_undone_life(
    run: Attempt, journal: Journal, undoings: Sequence[ExecutionInfo], undone: Mapping[str, UndoRecord]
) -> int:
    """Return the earlier life from which a rerun goes on, or 0. Fail it if an undoing has left too much for that."""
    if not undoings:
        return 0
    latest = [each for each in undoings if not _has_gone_on(run, journal, each)]
    # One that has succeeded has done all that earlier ones have left, though perhaps under other names.
    done = [at for at, each in enumerate(latest, 1) if each.public_state is PublicState.COMPLETED]
    unfinished = latest[max(done, default=0) :]
    lives: dict[int, Sequence[StepInfo]] = {}
    for life in range(1, journal.earlier + 1):
        command = StepList(execution_id=run.lease.execution_id, earlier=life, payloads=bool(unfinished))
        lives[life] = (await run.reads.step.list(command)).steps
    first = next((life for life, steps in lives.items() if find_undone(steps, undone, life)), 0)
    lives[0] = journal.steps
    calls = [await _find_calls_left(run.reads, journal, each, undone) for each in unfinished]
    last, is_last_unfinished = undoings[-1], undoings[-1] in unfinished
    unstored = await read_left(run.reads, last, undone) if is_last_unfinished else ()
    unstored = [name for name in unstored if _keeps(journal, name, last)]
    for life, steps in lives.items() if unfinished else ():
        again = find_undone(steps, undone, life)
        _check_whole_names(steps, undone, life)
        _check_outer_steps(steps, again, life, unstored)
        if first and not 0 < life <= first and is_last_unfinished:
            _check_may_drop(steps, set(again), life, [*calls[-1], *unstored])
    name = next((each.removesuffix(NOT_KEPT) for each in undone if each.endswith(NOT_KEPT)), None)
    if latest and name is not None:
        TaskLog(run).warning(
            f"the call {name!r} was undone and is not made again: the run has begun anew since, and has not kept the "
            "steps of that time"
        )
    return first


async def _find_calls_left(
    stores: Stores, journal: Journal, undoing: ExecutionInfo, undone: Mapping[str, UndoRecord]
) -> list[str]:
    """Name the calls that a rerun keeps and that an undoing has not finished. Fail if it has undone a part of one."""
    undoers = await read_undoers(stores, undoing)
    left = [
        each for each in undoers if not each.is_recorded(undone) and _keeps(journal, each.call, each.info)
    ]
    for undoer in left:
        if await _has_undone_any(stores, undoer):
            raise _undone_in_part(undoer.call)
    return [each.call for each in left]


def _undone_in_part(name: str) -> PermanentError:
    """The result of such a step or call does not hold, and to repeat it would do the other part twice."""
    return PermanentError(
        f"{name!r} is undone only in part, so its result does not hold. The undoing of the rest begins again. Rerun "
        "this run when that has succeeded, or from that step or call to leave the rest",
        category="not_undone",
    )


def _check_whole_names(steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], life: int) -> None:
    """Fail if only some of the functions of one name have run, for a step, its attempts, or the calls of a loop.

    The undoing numbers them in its own order, so a record does not say which call of a loop is undone.
    """
    results = {undone_name(step.name.removesuffix(name_came("")), life): step for step in steps}
    begun: dict[str, int] = {}
    for key, record in sorted(undone.items(), key=lambda each: each[1].at_ms):  # the latest count holds
        name, count = (record.among.name, record.among.functions) if record.among else (key, 1)
        if name in results and record.covers(results[name]):
            begun[name] = count
    for name, count in begun.items():
        records = (undone.get(with_number(name, number + 1)) for number in range(count))
        if not all(each is not None and each.covers(results[name]) for each in records):
            raise _undone_in_part(name)


def _check_outer_steps(
    steps: Sequence[StepInfo], again: Sequence[str], life: int, unstored: Container[str]
) -> None:
    """Fail if a step would run again for an undone one inside of it, and its own function has not succeeded."""
    by_name = {step.name: step for step in steps}
    left = {undone_by(name)[1] for name in by_name.keys() - again if name.startswith(TO_UNDO)}
    for name in with_outer(again, by_name)[len(again) :]:
        if short_name(name) in left or undone_name(short_name(name), life) in unstored:
            raise _undone_in_part(undone_name(name, life))


def _check_may_drop(
    steps: Sequence[StepInfo], done: Container[str], life: int, others: Sequence[str]
) -> None:
    """Fail if a life that the rerun drops has a registration that is not undone, or one of the other deeds."""
    left = [
        undone_by(step.name)[1] for step in steps if step.name.startswith(TO_UNDO) and step.name not in done
    ]
    if left := left or [name for name in others if life_of(name) == life and not name.endswith(NOT_KEPT)]:
        raise PermanentError(
            f"{left[0]!r} is not undone, and the rerun would do it again: it goes back to before the run began anew. "
            "The undoing begins again. Rerun this run when that has succeeded",
            category="not_undone",
        )


def _has_gone_on(run: Attempt, journal: Journal, undoing: ExecutionInfo) -> bool:
    """Say whether a rerun has stored anything since an undoing."""
    return any(
        step.finished_at_ms > undoing.created_at_ms or step.attempt_index == run.lease.attempt_index
        for step in journal.steps
    )


def _keeps(journal: Journal, name: str, undoer: ExecutionInfo) -> bool:
    """Say whether a rerun keeps a step or call. A rerun from a step makes all anew that come after it."""
    if 0 < life_of(name) <= journal.earlier or journal.calls_since_ms <= undoer.created_at_ms:
        return True
    names = {name, name_came(name)}
    return any(names & {step.name, short_name(step.name)} for step in journal.steps)


async def _has_undone_any(stores: Stores, undoer: Undoer) -> bool:
    if undoer.has_succeeded:
        return True
    steps = (await stores.step.list(StepList(execution_id=undoer.info.execution_id, payloads=False))).steps
    if any(step.outcome == "done" and not step.is_note and called_by(step.name) is None for step in steps):
        return True
    for each in await read_undoers(stores, undoer.info):
        if await _has_undone_any(stores, each):
            return True
    return False


def find_repeated(
    steps: Mapping[str, StepInfo], members: Sequence[MemberInfo], undone: Collection[str]
) -> frozenset[str]:
    """Name the work that is not new to a rerun: undone work, the steps around it, and calls without a result."""
    if not undone:
        return frozenset()
    found = {*map(without_life, undone)}
    while outer := {find_outer_step(name, steps) or name for name in found} - found:
        found |= outer
    return frozenset(found | {each.name for each in members if each.name not in steps})


def find_kept_calls(members: Sequence[MemberInfo], undone: Mapping[str, UndoRecord]) -> set[str]:
    """Name the calls that have succeeded and are not undone. The run may have ended before it stored their results."""
    return {
        each.name
        for each in members
        if each.execution.public_state is PublicState.COMPLETED
        and (each.name not in undone or undone[each.name].at_ms < each.execution.created_at_ms)
    }


async def read_branches(
    run: Attempt, undoing: ExecutionInfo, life: int, kept: Collection[str], prefix: str
) -> list[StepDone]:
    """Return an undoing's notes about branches under another prefix, for the plain names that keep a result."""
    theirs, results = f"{BRANCHES}{life}.", {name.removesuffix(name_came("")) for name in kept}
    notes = {
        prefix + each.name.removeprefix(theirs): msgspec.json.decode(each.payload.data, type=list[Use])
        for each in (await run.reads.step.list(StepList(execution_id=undoing.execution_id))).steps
        if each.is_note and each.name.startswith(theirs)
    }
    plains = {use.plain for uses in notes.values() for use in uses if (use.call or use.number) in results}
    return [
        StepDone(name=name, payload=Payload(msgspec.json.encode(own), NOTE))
        for name, uses in notes.items()
        if (own := [use for use in uses if use.plain in plains])
    ]


def warn_of_kept(run: Attempt, steps: Collection[StepInfo], again: Container[str]) -> None:
    """Name the results that a rerun keeps behind a step that it repeats. Only the task's author knows if they hold."""
    results = [step.name for step in steps if step.outcome == "done" and not step.is_note]
    first, *later = [*dropwhile(lambda name: name not in again, results)] or [""]
    if kept := [name for name in later if name not in again and called_by(name) is None]:
        names = ", ".join(map(repr, kept[:NAMED_MAX])) + ", ..." * (len(kept) > NAMED_MAX)
        TaskLog(run).warning(
            f"{first!r} was undone and is done again, but later results and answers are kept: {names}. If one of "
            "them depends on it, rerun from that step"
        )
