"""The work of earlier undoings of a run. A rerun does it again, and a later undoing leaves it out.

An undoing stores a step for each step or call that it has undone, under the same name. Runs of their own undo
the tasks of a call, and the call's step is stored when all of them have succeeded.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from flowfabric.contract.backend import Stores
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import JSON_CONTENT_TYPE
from flowfabric.contract.relations import FLOW_LANE, called_by
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import KEY, TO_UNDO, Journal, StepInfo, StepList, short_name
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.members import read_members, tasks_in
from flowfabric.worker.step_records import failed_names, name_came, tried_name, undone_by
from flowfabric.worker.task_output import TaskLog

NOT_KEPT: Final = " [earlier]"
"""Ends the name of a call from before its run began anew, if the steps of that time are not kept."""


def undone_name(name: str, earlier: int) -> str:
    """Return under which name a step is undone: its own, or with a number if the run has begun anew since."""
    return f"{name} [{earlier}]" if earlier else name


class UndoRecord(msgspec.Struct, frozen=True):
    """The record of a step's undoing."""

    at_ms: int
    attempt_index: int | None
    """The last attempt whose deeds are undone; None when an earlier version undid them."""
    undoing_id: ExecutionId

    def covers(self, step: StepInfo) -> bool:
        """Say whether a step was done before."""
        if self.attempt_index is None:
            return step.finished_at_ms < self.at_ms
        return step.finished_at_ms <= self.at_ms and step.attempt_index <= self.attempt_index


async def read_undone(stores: Stores, undoings: Sequence[ExecutionInfo]) -> dict[str, UndoRecord]:
    """Return the steps and calls that these undoings of a run have undone, by their names."""
    undone = dict[str, UndoRecord]()
    for undoing in undoings:
        journal = await stores.step.list(StepList(execution_id=undoing.execution_id))
        failed = failed_names(journal.steps)
        for step in (each for each in journal.steps if each.outcome == "done"):
            name, found = tried_name(step.name, failed), _decode_undo(step, undoing.execution_id)
            before = undone.get(name)
            if before is not None and found.at_ms <= before.at_ms:  # by which calls are told apart
                found = msgspec.structs.replace(found, at_ms=before.at_ms + 1)
            undone[name] = undone[short_name(name)] = found
    return undone


def _decode_undo(step: StepInfo, undoing_id: ExecutionId) -> UndoRecord:
    """Decode the result of a step that has undone another one."""
    index = msgspec.json.decode(step.payload.data) if step.payload.content_type == JSON_CONTENT_TYPE else None
    return UndoRecord(step.finished_at_ms, index if isinstance(index, int) else None, undoing_id)


def find_undone(steps: Sequence[StepInfo], undone: Mapping[str, UndoRecord], earlier: int = 0) -> list[str]:
    """Name the steps that were undone, with their tries, keys and registrations."""
    failed = failed_names(steps)

    def is_undone(step: StepInfo) -> bool:
        name = undone_by(step.name)[1] if step.name.startswith(TO_UNDO) else step.name.removeprefix(KEY)
        names = (name, tried_name(name, failed), name.removesuffix(name_came("") if step.is_note else ""))
        records = (undone.get(undone_name(each, earlier)) for each in names)
        return any(each is not None and each.covers(step) for each in records)

    return [step.name for step in steps if is_undone(step)]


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


async def check_undone_calls(
    run: Attempt, journal: Journal, undoings: Sequence[ExecutionInfo], undone: Mapping[str, UndoRecord]
) -> None:
    """Fail a rerun that would keep a call of which a part is undone. A new call would do the other part twice."""
    latest = [each for each in undoings if not _has_gone_on(run, journal, each)]
    for undoing in (each for each in latest if each.public_state is not PublicState.COMPLETED):
        for undoer in await read_undoers(run.reads, undoing):
            is_kept = not undoer.is_recorded(undone) and _keeps(journal, undoer)
            if is_kept and await _has_undone_any(run.reads, undoer):
                raise PermanentError(
                    f"the call {undoer.call!r} is undone only in part, so its result does not hold. The undoing of the "
                    "rest begins again. Rerun this run when that has succeeded, or from that call to leave the rest",
                    category="not_undone",
                )
    name = next((each.removesuffix(NOT_KEPT) for each in undone if each.endswith(NOT_KEPT)), None)
    if latest and name is not None:
        TaskLog(run).warning(
            f"the call {name!r} was undone and is not made again: the run has begun anew since, and has not kept the "
            "steps of that time"
        )


async def check_may_go_back(
    run: Attempt, lives: Sequence[int], undoing: ExecutionInfo, undone: Mapping[str, UndoRecord]
) -> None:
    """Fail a rerun that would drop these lives of its run, 0 for the last, with a deed that its undoing has left."""
    if undoing.public_state is PublicState.COMPLETED:
        return
    left: list[str] = []
    calls = {each.call for each in await read_undoers(run.reads, undoing) if not each.is_recorded(undone)}
    for life in lives:
        command = StepList(execution_id=run.lease.execution_id, earlier=life, payloads=False)
        steps = (await run.reads.step.list(command)).steps
        done = set(find_undone(steps, undone, life))
        for name in (step.name for step in steps if step.name not in done):
            if name.startswith(TO_UNDO):
                left.append(undone_by(name)[1])
            elif undone_name(name.removesuffix(name_came("")), life) in calls:
                left.append(name)
    if left:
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


def _keeps(journal: Journal, undoer: Undoer) -> bool:
    """Say whether a rerun keeps a call. A rerun from a step makes all calls anew that come after it."""
    names = (undoer.call, name_came(undoer.call))
    is_before = any(step.name in names for step in journal.steps)
    is_of_earlier_life = any(undoer.call.endswith(undone_name("", n + 1)) for n in range(journal.earlier))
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
