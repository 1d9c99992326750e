"""Finding the deeds that an ended run has registered, in each of its lives.

The run has kept how its steps are undone. Its handler is started once more all the same: it knows functions that have
no name, and registrations that an earlier version has not stored. It is stopped before anything new.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.execution import ExecutionSnapshot
from flowfabric.contract.paging import pages
from flowfabric.contract.states import AttemptType
from flowfabric.contract.step import StepInfo, name_came
from flowfabric.worker import kept_undos
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.call_names import with_number
from flowfabric.worker.ended_handler import EndedHandler
from flowfabric.worker.errors import InputError
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.kept_undos import Undo
from flowfabric.worker.step_records import name_to_undo, undone_by
from flowfabric.worker.steps import steps_of
from flowfabric.worker.task import AnyTask
from flowfabric.worker.task_output import TaskLog
from flowfabric.worker.undoing_called import Call
from flowfabric.worker.undone import (
    BRANCHES,
    LEFT,
    UndoRecord,
    life_of,
    undone_name,
    with_outer,
    without_life,
)

ATTEMPTS_MAX: Final = 10
"""Earlier attempts that are replayed to find local functions, and registrations that had no room."""
ALL_KEPT: Final = "all was kept"
"""A note that the handler of the run knows no more than the run has kept."""


class Undoable(msgspec.Struct, frozen=True):
    """Something to undo."""

    name: str
    place: tuple[int, int]
    """By which the last one is found."""
    how: Undo | Call | None
    """None: its function is gone."""
    function: str = ""
    """The name of the function that was to undo it."""
    call: str = ""
    """The call that it may stand for: in a loop, the second registration of a name is for the second call."""
    entry: StepInfo | None = None
    """Its stored registration, or else its step."""
    is_inner: bool = False
    """It was registered inside of a step."""
    is_unstored: bool = False
    """Only the handler knows it."""
    formerly: Sequence[str] = ()
    """Other names under which an earlier undoing may have it, if the journal has no name for it."""

    def is_covered_by(self, former: UndoRecord | None, attempt_index: int) -> bool:
        """Say whether another undoing has undone it: a rerun may end before it has done anything again."""
        if former is None or isinstance(self.how, Call):  # `find_calls` leaves such tasks out
            return False
        return former.covers(self.entry) if self.entry else former.attempt_index == attempt_index


class Stretch(msgspec.Struct, frozen=True):
    """A run's journal between two times that it began anew, or until its end."""

    earlier: int
    """Which time it is, from 1; 0 for the last one."""
    begun_at_ms: int
    until_ms: int
    """When the next one that is kept began."""
    kept: StoredJournal
    handler: EndedHandler

    def place_of(self, step: StepInfo | None) -> tuple[int, int]:
        """Return the place of a step; one without a result came last."""
        return self.earlier or limits.STEPS_MAX + 1, step.number if step is not None else limits.INTEGER_MAX

    def name_call(self, name: str, number: int) -> str:
        """Return the name under which a task's call of this number is undone."""
        return undone_name(with_number(name, number), self.earlier)

    def find_step(self, name: str) -> StepInfo | None:
        """Return a step or call."""
        return self.kept.steps.get(name) or self.kept.steps.get(name_came(name))


class Plan(msgspec.Struct):
    """The deeds that a run has registered itself."""

    deeds: list[Undoable] = []
    stretches: list[Stretch] = []
    """The last one first."""
    missed: list[str] = []
    """Why there may be more."""
    knows_more: bool = False
    """The handler knows more than the journal."""
    unknown_input: InputError | None = None
    """Why this version of the handler cannot be started."""

    @property
    def is_incomplete(self) -> bool:
        """Say whether a function is missing, or may be."""
        return bool(self.missed) or any(deed.how is None for deed in self.deeds)


async def read_plan(
    run: Attempt, task: AnyTask, ended: ExecutionSnapshot, undone: Mapping[str, UndoRecord]
) -> Plan:
    steps = steps_of(run)
    entries = (await steps.sequencer.load()).steps
    for name in (ALL_KEPT, *(each for each in entries if each.endswith(LEFT) or each.startswith(BRANCHES))):
        steps.sequencer.skip(name)  # any start may store it, also after some deeds are undone
    return await _own_deeds(run, task, ended, undone, is_all_kept=ALL_KEPT in entries)


async def store_findings(run: Attempt, plan: Plan, names: Sequence[str]) -> None:
    """Store the findings of the replays for later starts, and for a rerun that repeats these steps and calls."""
    steps, by_life = steps_of(run), defaultdict[int, list[str]](list)
    for name in names:
        by_life[life_of(name)].append(without_life(name))
    for each in plan.stretches:
        undone = {*with_outer(by_life[each.earlier], each.kept.steps)}
        for note in each.handler.note_branches(undone, f"{BRANCHES}{each.earlier}"):
            if not steps.journal.had(note.name):
                await steps.sequencer.store(note, is_event=False)
    if not (plan.missed or plan.knows_more):
        await steps.note(ALL_KEPT, "")


async def _own_deeds(
    run: Attempt,
    task: AnyTask,
    ended: ExecutionSnapshot,
    undone: Mapping[str, UndoRecord],
    *,
    is_all_kept: bool,
) -> Plan:
    found = Plan()
    until_ms, earlier = limits.TIMESTAMP_MAX_MS, 0
    types = await _read_attempt_types(run, ended)
    while True:
        past = EndedHandler(run, task, ended, types, undone, earlier, until_ms)
        kept = await past.journal.read()
        stretch = Stretch(earlier, past.journal.begun_at_ms, until_ms, kept, past)
        deeds = [_kept_deed(task, stretch, entry) for entry in kept.to_undo]
        has_unstored = not is_all_kept and len(kept.to_undo) >= kept_undos.COUNT_MAX
        if not is_all_kept or any(deed.how is None for deed in deeds):
            found.knows_more |= _add(run, deeds, await past.undos(), past, stretch)
            is_all = 0 < len(kept.to_undo) < kept_undos.COUNT_MAX
            found.missed += [past.missed] if past.missed and not is_all else []
            found.unknown_input = found.unknown_input or past.unknown_input
        for end in past.journal.ends[: -ATTEMPTS_MAX - 1 : -1]:
            lacking = [
                at
                for at, entry in enumerate(kept.to_undo)
                if deeds[at].how is None and entry.number < end.number
            ]
            if lacking or has_unstored:  # the last attempt has taken another way, or has not got as far
                other = EndedHandler(run, task, ended, types, undone, earlier, until_ms, end)
                registered, then = await other.undos(), (await other.journal.read()).to_undo
                latest = {undone_by(entry.name): entry.name for entry in then}
                by_entry = {latest.get(key): undo for key, undo in _with_keys(registered)}
                for at in lacking:
                    deeds[at] = replace(deeds[at], how=by_entry.get(kept.to_undo[at].name))
                if has_unstored:
                    found.knows_more |= _add_unstored(deeds, registered, other, stretch)
        found.stretches.append(stretch)
        found.deeds += deeds
        until_ms = stretch.begun_at_ms
        earlier = kept.earlier if len(found.stretches) == 1 else earlier - 1
        if not earlier:
            return found


async def _read_attempt_types(run: Attempt, ended: ExecutionSnapshot) -> dict[int, AttemptType]:
    """Return the types of a run's attempts by index. Its own count of retries may be that of a next attempt."""
    if ended.current_attempt is None or not ended.current_attempt.attempt_index:
        return {}
    command = AttemptList(execution_id=ended.execution_id, limit=limits.ATTEMPT_PAGE_MAX)
    found = pages(run.reads.attempt.list, command)
    return {each.attempt_index: each.attempt_type async for page in found for each in page.attempts}


def _kept_deed(task: AnyTask, stretch: Stretch, entry: StepInfo) -> Undoable:
    kept = kept_undos.read(entry.payload)
    name, how = undone_name(kept.name, stretch.earlier), kept_undos.find(kept, task.function)
    number = undone_by(entry.name)[0]
    call, is_inner = stretch.name_call(kept.name, number), number > kept_undos.COUNT_MAX
    return Undoable(name, stretch.place_of(entry), how, kept.function, call, entry, is_inner)


def _with_keys(registered: Sequence[Undo]) -> Iterator[tuple[tuple[int, str], Undo]]:
    """Yield each registration after the number and name that its entry has."""
    numbers: Counter[str] = Counter()
    for undo in registered:
        numbers[undo.name] += 1
        yield undone_by(name_to_undo(undo.name, numbers[undo.name])), undo


def _add(
    run: Attempt, found: list[Undoable], registered: Sequence[Undo], past: EndedHandler, stretch: Stretch
) -> bool:
    """Add the handler's registrations to the stored ones; say whether it knows more than the journal."""
    knows_more = False
    places = {undone_by(entry.name): at for at, entry in enumerate(stretch.kept.to_undo)}
    for key, undo in _with_keys(registered):
        if (at := places.get(key)) is None:
            continue
        stored = found[at].how
        if isinstance(stored, Undo) and kept_undos.has_drifted(stored, undo):
            name = undone_name(undo.name, stretch.earlier)
            TaskLog(run).warning(f"{name!r} is undone with its stored arguments; the task has others now")
        else:  # the handler may have filled a list or object since the registration
            knows_more |= not (isinstance(stored, Undo) and kept_undos.can_replace(stored, undo))
            found[at] = replace(found[at], how=undo)
    return _add_unstored(found, registered, past, stretch) or knows_more


def _add_unstored(
    found: list[Undoable], registered: Sequence[Undo], past: EndedHandler, stretch: Stretch
) -> bool:
    """Add the registrations that only this start of the handler knows; say whether there are any."""
    count, place = len(found), (0, 0)
    places = {(deed.name, deed.call): deed.place for deed in found}
    for (number, _), undo in _with_keys(registered):
        name, call = undone_name(undo.name, stretch.earlier), stretch.name_call(undo.name, number)
        if (name, call) in places:
            place = places[name, call]
            continue
        step = stretch.find_step(undo.name)
        is_done = (step is not None and step.outcome == "done") or past.has_succeeded_late(undo.name)
        if is_done or not past.missed or not stretch.kept.to_undo:  # else new code would undo work never done
            place = max(place, stretch.place_of(step))
            formerly = [undone_name(each, stretch.earlier) for each in undo.formerly]
            found.append(
                Undoable(name, place, undo, call=call, entry=step, is_unstored=True, formerly=formerly)
            )
    return len(found) > count
