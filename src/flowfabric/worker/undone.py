"""The work of earlier undoings of a run. A rerun does it again, and a later undoing leaves it out.

An undoing stores a step for each step or call that it has undone, under the same name. Runs of their own undo
the tasks of a call, and the call's step is stored when all of them have succeeded.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping, Sequence
from itertools import dropwhile
from typing import Final, NamedTuple

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE, called_by
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import (
    KEY,
    TO_UNDO,
    Journal,
    StepInfo,
    StepList,
    find_outer_step,
    find_outer_steps,
    short_name,
)
from flowfabric.payloads.reading import read_steps
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.call_names import with_number
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.members import read_members, tasks_in
from flowfabric.worker.step_records import failed_names, name_came, tried_name, undone_by
from flowfabric.worker.task_output import TaskLog

NOT_KEPT: Final = " [earlier]"
"""Ends the name of a call from before its run began anew, if the steps of that time are not kept."""
NAMED_MAX: Final = 5
_OF_A_LIFE: Final = re.compile(r"(.*)( \[\d+\])( \(\d+\))?", re.DOTALL)


def undone_name(name: str, earlier: int) -> str:
    """Return under which name a step is undone: its own, or with a number if the run has begun anew since."""
    return f"{name} [{earlier}]" if earlier else name


class OneOfSeveral(msgspec.Struct, frozen=True):
    """The result of a step that undoes a name with several functions. Other steps have the attempt's index alone."""

    attempt_index: int
    name: str
    functions: int


_RESULT: Final[msgspec.json.Decoder[int | OneOfSeveral]] = msgspec.json.Decoder(int | OneOfSeveral)


class UndoRecord(msgspec.Struct, frozen=True):
    """The record of a step's undoing."""

    at_ms: int
    attempt_index: int | None
    """The last attempt whose deeds are undone; None when an earlier version undid them."""
    undoing_id: ExecutionId
    among: OneOfSeveral | None = None

    def covers(self, step: StepInfo) -> bool:
        """Say whether a step was done before."""
        if self.attempt_index is None:
            return step.finished_at_ms < self.at_ms
        return step.finished_at_ms <= self.at_ms and step.attempt_index <= self.attempt_index


async def read_undone(run: Attempt, undoings: Sequence[ExecutionInfo]) -> dict[str, UndoRecord]:
    """Return the steps and calls that these undoings of a run have undone, by their names."""
    undone = dict[str, UndoRecord]()
    for undoing in undoings:
        journal = await run.reads.step.list(StepList(execution_id=undoing.execution_id))
        journal = await run.held.persist(read_steps, journal)
        failed = failed_names(journal.steps)
        for step in (each for each in journal.steps if each.outcome == "done"):
            name, found = tried_name(step.name, failed), _decode_undo(step, undoing.execution_id)
            before = undone.get(name)
            if before is not None and found.at_ms <= before.at_ms:  # by which calls are told apart
                found = msgspec.structs.replace(found, at_ms=before.at_ms + 1)
            undone |= dict.fromkeys(_forms_of(name), found)
    return undone


def _forms_of(name: str) -> tuple[str, ...]:
    """Return the name of an undoing's step, and the forms under which the run's entries look for it.

    Keys and registrations have short names. The undoing numbers the functions of one name last: `pay [1] (2)` stands
    for the call `pay (2)` of the first life.
    """
    found = _OF_A_LIFE.fullmatch(name)
    if found is None:
        return name, short_name(name)
    step, life = found[1] + (found[3] or ""), found[2]
    return name, short_name(name), step + life, short_name(step) + life


def _decode_undo(step: StepInfo, undoing_id: ExecutionId) -> UndoRecord:
    """Decode the result of a step that has undone another one."""
    try:
        found = _RESULT.decode(step.payload.data)
    except msgspec.DecodeError:  # earlier versions stored the result of the function
        return UndoRecord(step.finished_at_ms, None, undoing_id)
    if isinstance(found, int):
        return UndoRecord(step.finished_at_ms, found, undoing_id)
    return UndoRecord(step.finished_at_ms, found.attempt_index, undoing_id, found)


def find_undone(steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], earlier: int = 0) -> list[str]:
    """Name the steps that were undone, with their tries, keys and registrations.

    A step without a registration of its own is undone with the step around it.
    """
    failed, by_name = failed_names(steps), {step.name: step for step in steps}
    registered = {undone_by(name)[1] for name in by_name if name.startswith(TO_UNDO)}

    def is_undone(step: StepInfo) -> bool:
        name = undone_by(step.name)[1] if step.name.startswith(TO_UNDO) else step.name.removeprefix(KEY)
        inner = tried_name(name, failed)
        names = [name, inner, name.removesuffix(name_came("") if step.is_note else "")]
        while short_name(inner) not in registered and (outer := find_outer_step(inner, by_name)):
            if outer in names:  # versions of the code may have nested them both ways
                break
            names.append(inner := outer)
        records = (undone.get(undone_name(each, earlier)) for each in names)
        return any(each is not None and each.covers(step) for each in records)

    return [step.name for step in steps if is_undone(step)] if undone else []


def with_outer(names: Sequence[str], steps: Mapping[str, StepInfo]) -> list[str]:
    """Add the steps inside of which these have run, with all their tries."""
    found, outer_steps = dict.fromkeys(names), find_outer_steps(steps) if names else {}
    while names:
        outer = {outer_steps[name] for name in names if name in outer_steps}
        names = [
            name
            for name in steps
            if outer and not outer.isdisjoint((name, tried_name(name, steps))) and name not in found
        ]
        found |= dict.fromkeys(names)
    return [*found]


def warn_of_kept(run: Attempt, steps: Sequence[StepInfo], again: Container[str]) -> None:
    """Name the results that a rerun keeps behind a step that it repeats. Only the task's author knows if they hold."""
    results = [step.name for step in steps if step.outcome == "done" and not step.is_note]
    first, *later = [*dropwhile(lambda name: name not in again, results)] or [""]
    if kept := [name for name in later if name not in again]:
        names = ", ".join(map(repr, kept[:NAMED_MAX])) + ", ..." * (len(kept) > NAMED_MAX)
        TaskLog(run).warning(
            f"{first!r} was undone and is done again, but later results and answers are kept: {names}. If one of "
            "them depends on it, rerun from that step"
        )


class Undoer(NamedTuple):
    """A run that undoes a called task."""

    call: str
    """The name under which the call is undone."""
    info: ExecutionInfo

    @property
    def has_succeeded(self) -> bool:
        """Whether its task is undone."""
        return self.info.public_state is PublicState.COMPLETED

    def is_recorded(self, undone: Mapping[str, UndoRecord]) -> bool:
        """Say whether its whole call has been undone since it began."""
        return self.call in undone and undone[self.call].at_ms >= self.info.created_at_ms


async def read_undoers(stores: Stores, undoing: ExecutionInfo) -> list[Undoer]:
    """Return the runs that an undoing has called, oldest first."""
    found: list[Undoer] = []
    for member in await read_members(stores, undoing.execution_id):
        suffix = ": all" if member.execution.lane == FLOW_LANE else f": {member.execution.kind}"
        call = member.name.rpartition(suffix)[0]
        found += [Undoer(call, each.execution) async for each in tasks_in(stores, member)]
    return found


async def find_first_undone_life(
    run: Attempt, journal: Journal, undoings: Sequence[ExecutionInfo], undone: Mapping[str, UndoRecord]
) -> int:
    """Return the earlier life from which a rerun goes on, or 0. Fail it if an undoing has left too much for that."""
    if not undoings:
        return 0
    latest = [each for each in undoings if not _has_gone_on(run, journal, each)]
    unfinished = [each for each in latest if each.public_state is not PublicState.COMPLETED]
    lives: dict[int, Sequence[StepInfo]] = {}
    for life in range(1, journal.earlier + 1):
        command = StepList(execution_id=run.lease.execution_id, earlier=life, payloads=bool(unfinished))
        lives[life] = (await run.reads.step.list(command)).steps
    first = next((life for life, steps in lives.items() if find_undone(steps, undone, life)), 0)
    lives[0] = journal.steps
    for undoing in unfinished:
        undoers = await read_undoers(run.reads, undoing)
        left = [each for each in undoers if not each.is_recorded(undone) and _keeps(journal, each)]
        for undoer in left:
            if await _has_undone_any(run.reads, undoer):
                raise _undone_in_part(undoer.call)
        for life, steps in lives.items():
            _check_whole_names(steps, undone, life)
            _check_outer_steps(steps, undone, life)
            if first and not 0 < life <= first and undoing is undoings[-1]:
                _check_may_drop(steps, undone, life, [each.call for each in left])
    name = next((each.removesuffix(NOT_KEPT) for each in undone if each.endswith(NOT_KEPT)), None)
    if latest and name is not None:
        TaskLog(run).warning(
            f"the call {name!r} was undone and is not made again: the run has begun anew since, and has not kept the "
            "steps of that time"
        )
    return first


def _undone_in_part(name: str) -> PermanentError:
    """The result of such a step or call does not hold, and to repeat it would do the other part twice."""
    return PermanentError(
        f"{name!r} is undone only in part, so its result does not hold. The undoing of the rest begins again. Rerun "
        "this run when that has succeeded, or from that step or call to leave the rest",
        category="not_undone",
    )


def _check_whole_names(steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], life: int) -> None:
    """Fail if only some of the functions of one name have run, for a step or for the calls of a loop.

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


def _check_outer_steps(steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], life: int) -> None:
    """Fail if a step would run again for an undone one inside of it, and its own function has not succeeded."""
    again, by_name = find_undone(steps, undone, life), {step.name: step for step in steps}
    left = {undone_by(name)[1] for name in by_name.keys() - again if name.startswith(TO_UNDO)}
    for name in with_outer(again, by_name)[len(again) :]:
        if short_name(name) in left:
            raise _undone_in_part(undone_name(name, life))


def _check_may_drop(
    steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], life: int, calls: Sequence[str]
) -> None:
    """Fail if a life that the rerun drops has a registration that is not undone, or one of these calls."""
    done = set(find_undone(steps, undone, life))
    left = [
        undone_by(step.name)[1] for step in steps if step.name.startswith(TO_UNDO) and step.name not in done
    ]
    if left := left or [name for name in calls if _life_of(name) == life and not name.endswith(NOT_KEPT)]:
        raise PermanentError(
            f"{left[0]!r} is not undone, and the rerun would do it again: it goes back to before the run began anew. "
            "The undoing begins again. Rerun this run when that has succeeded",
            category="not_undone",
        )


def _life_of(name: str) -> int:
    """Return the life of the run that a step of its undoing is for; 0 for the last."""
    found = _OF_A_LIFE.fullmatch(name)
    return int(found[2].strip(" []")) if found else 0


def _has_gone_on(run: Attempt, journal: Journal, undoing: ExecutionInfo) -> bool:
    """Say whether a rerun has stored anything since an undoing."""
    return any(
        step.finished_at_ms > undoing.created_at_ms or step.attempt_index == run.lease.attempt_index
        for step in journal.steps
    )


def _keeps(journal: Journal, undoer: Undoer) -> bool:
    """Say whether a rerun keeps a call. A rerun from a step makes all calls anew that come after it."""
    names = (undoer.call, name_came(undoer.call))
    is_before = any(step.name in names for step in journal.steps)
    is_of_earlier_life = 0 < _life_of(undoer.call) <= journal.earlier
    return is_before or is_of_earlier_life or journal.calls_since_ms <= undoer.info.created_at_ms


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
