"""The work of earlier undoings of a run. A rerun does it again, and a later undoing leaves it out.

An undoing stores a step for each step or call that it has undone, under the same name. Runs of their own undo
the tasks of a call, and the call's step is stored when all of them have succeeded.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import (
    KEY,
    TO_UNDO,
    StepInfo,
    StepList,
    find_outer_step,
    find_outer_steps,
    name_came,
    short_name,
)
from flowfabric.payloads.reading import read_steps
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.members import read_members, tasks_in
from flowfabric.worker.step_records import failed_names, tried_name, undone_by

NOT_KEPT: Final = " [earlier]"
"""Ends the name of a call from before its run began anew, if the steps of that time are not kept."""
LEFT: Final = ": not undone"
"""Ends the note of an undoing about a function that has failed, if the run has not stored its registration."""
BRANCHES: Final = "branches of the life "
"""Begins the notes of an undoing for `replay.detours`. The life follows, a dot, and the number of the note."""
_OF_A_LIFE: Final = re.compile(r"(.*)( \[\d+\])( \(\d+\))?", re.DOTALL)


def undone_name(name: str, earlier: int) -> str:
    """Return under which name a step is undone: its own, or with a number if the run has begun anew since."""
    return f"{name} [{earlier}]" if earlier else name


def life_of(name: str) -> int:
    """Return the life of the run that a step of its undoing is for; 0 for the last."""
    found = _OF_A_LIFE.fullmatch(name)
    return int(found[2].strip(" []")) if found else 0


def without_life(name: str) -> str:
    """Return the name of a step by the name under which it is undone."""
    found = _OF_A_LIFE.fullmatch(name)
    return found[1] + (found[3] or "") if found else name


class OneOfSeveral(msgspec.Struct, frozen=True):
    """The result of a step that undoes a name with several functions. Other steps have the attempt's index alone."""

    attempt_index: int
    name: str
    functions: int
    is_loop: bool = True
    """False: they are one registration, from several attempts."""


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
        # Its notes, as of a failed attempt, may have the names of the run's own.
        for step in (each for each in journal.steps if each.outcome == "done" and not each.is_note):
            name, found = tried_name(step.name, failed), _decode_undo(step, undoing.execution_id)
            before = undone.get(name)
            if before is not None and found.at_ms <= before.at_ms:  # by which calls are told apart
                found = msgspec.structs.replace(found, at_ms=before.at_ms + 1)
            undone |= dict.fromkeys(_forms_of(name), found)
    return undone


def find_loops(undone: Mapping[str, UndoRecord]) -> dict[str, UndoRecord]:
    """Return the latest record of each name that a task has registered several times in one attempt."""
    records = sorted(undone.values(), key=lambda record: record.at_ms)
    return {record.among.name: record for record in records if record.among and record.among.is_loop}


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


def name_left(name: str) -> str:
    """Return the name of the note about an undoing's step that has failed."""
    return _forms_of(name)[-1] + LEFT


async def read_left(stores: Stores, undoing: ExecutionInfo, undone: Mapping[str, UndoRecord]) -> list[str]:
    """Return the short names of the steps that an undoing has noted as failed, and has not undone since."""
    steps = (await stores.step.list(StepList(execution_id=undoing.execution_id, payloads=False))).steps
    names = (step.name.removesuffix(LEFT) for step in steps if step.is_note and step.name.endswith(LEFT))
    return [name for name in names if name not in undone or undone[name].undoing_id != undoing.execution_id]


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
        names = dict.fromkeys((name, inner, name.removesuffix(name_came("") if step.is_note else "")), step)
        while short_name(inner) not in registered and (outer := find_outer_step(inner, by_name)):
            if outer in names:  # versions of the code may have nested them both ways
                break
            # An earlier release may have repeated the outer step alone. It is not repeated once more.
            inner, names[outer] = outer, by_name.get(outer, step)
        records = ((undone.get(undone_name(each, earlier)), done) for each, done in names.items())
        return any(record is not None and record.covers(done) for record, done in records)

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
