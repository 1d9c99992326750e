"""Undoing a run's calls: each task that has succeeded undoes its own deeds, in a run of its own.

Tasks that have not succeeded do so by themselves; earlier calls wait for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract.errors import ExecutionNotFound
from flowfabric.contract.execution import (
    ExecutionDescribe,
    ExecutionInfo,
    ExecutionReadInfo,
    ExecutionSnapshot,
)
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG, end_key
from flowfabric.contract.states import TERMINAL_STATES, PublicState
from flowfabric.contract.step import UNDOER
from flowfabric.worker import calls
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.errors import HandlerError, PermanentError, reduce_without_init
from flowfabric.worker.flow_members import RawTask
from flowfabric.worker.former_holders import LOOK_AGAIN_S
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.members import read_members, tasks_in
from flowfabric.worker.steps import steps_of
from flowfabric.worker.undo import undoer_of
from flowfabric.worker.undone import Undoer, UndoRecord, read_undoers

ONE_BY_ONE_MAX: Final = 100
"""More tasks that are undone at once make one workflow: each start of the undoing requests all calls again."""
FORMER_TAG: Final = "flow.undoes_after"
"""On a run that undoes a called task: the id of the last one that has tried."""


class NotUndone(PermanentError):
    """Lists each failure of an undoing once, also from the tasks below."""

    tells_causes = True
    __reduce__ = reduce_without_init

    def __init__(self, failures: Sequence[HandlerError]) -> None:
        causes = (str(each).removeprefix("not undone: ") for each in failures)
        super().__init__(f"not undone: {'; '.join(causes)}", category="not_undone")


class Call(msgspec.Struct, frozen=True):
    """The tasks of one call."""

    name: str
    created_at_ms: int
    tasks: Sequence[ExecutionInfo]
    """The ones with something to undo, in the order in which they ended."""
    is_ordered: bool
    """Some have waited for others."""
    former: Mapping[ExecutionId, Undoer]
    """The last try of another undoing, for each task that has one."""
    earlier_undoings: Sequence[ExecutionId]
    """The run's undoings from before the call."""

    def is_covered_by(self, record: UndoRecord | None) -> bool:
        """Say whether another undoing has undone it by a function of its caller, and not by its tasks."""
        return record is not None and not self.former and record.undoing_id not in self.earlier_undoings

    def name_task(self, name: str, number: int) -> str:
        """Return the name of the call that undoes one of its tasks."""
        return f"{name}: {self.tasks[number].kind}" + ("" if len(self.tasks) == 1 else f" {number}")

    def has_begun(self, name: str, own: StoredJournal, attempt_index: int) -> bool:
        """Say whether an undoing's journal has a call for one of its tasks that is under way or has ended."""
        calls = (f"{name}: all", *(self.name_task(name, number) for number in range(len(self.tasks))))
        return any(each in own.steps or end_key(each, attempt_index) in own.waitpoints for each in calls)


async def find_calls(
    run: Attempt,
    ended: ExecutionSnapshot,
    members: Sequence[MemberInfo],
    others: Sequence[ExecutionInfo],
    undoers: Sequence[Undoer],
    undone: Mapping[str, UndoRecord],
) -> list[Call]:
    """Return a run's calls that the `undoers` of its other undoings have left, except the ones that outlive it."""
    former = _last_for_each_task(undoers)
    found: list[Call] = []
    has_succeeded = ended.public_state is PublicState.COMPLETED
    undoings: tuple[ExecutionId, ...] = ()
    for member in members:
        info = member.execution
        if member.name == UNDOER:
            undoings += (info.execution_id,)
            continue
        if member.outlives and has_succeeded:
            continue
        parts = [each async for each in tasks_in(run.reads, member) if _may_have_deeds(each)]
        tasks = sorted((each.execution for each in parts), key=lambda each: each.completed_at_ms or 0)
        tried = {
            each.execution_id: former[each.execution_id] for each in tasks if each.execution_id in former
        }
        left = [
            each
            for each in tasks
            if each.execution_id not in tried or not tried[each.execution_id].has_succeeded
        ]
        tried_at_ms = max((each.info.created_at_ms for each in tried.values()), default=0)
        later = (
            each for each in others if each.execution_id not in undoings and each.created_at_ms > tried_at_ms
        )
        if any(_has_passed_over(each, tasks) for each in later):
            continue
        if left or not all(each.is_recorded(undone) for each in tried.values()):
            is_ordered = any(each.upstream_count for each in parts)
            found.append(Call(member.name, info.created_at_ms, left, is_ordered, tried, undoings))
    return found


async def find_removed_calls(
    run: Attempt, undoers: Sequence[Undoer], undone: Mapping[str, UndoRecord]
) -> list[str]:
    """Name the calls with a task whose undoing has not succeeded, and that retention has removed since."""
    if run.lease.attempt_index:
        undoers = [*undoers, *await read_undoers(run.reads, await _info(run, run.lease.execution_id))]
    found: dict[str, None] = {}
    for task, undoer in _last_for_each_task(undoers).items():
        if task and not undoer.has_succeeded and not undoer.is_recorded(undone):
            try:
                await _info(run, task)
            except ExecutionNotFound:
                found[undoer.call] = None
    return [*found]


def _last_for_each_task(undoers: Sequence[Undoer]) -> dict[str | None, Undoer]:
    """Return the run that has undone each called task, or else the last one that has tried."""
    ordered = sorted(undoers, key=lambda each: (each.has_succeeded, each.info.created_at_ms))
    return {each.info.tags.get(UNDOES_TAG): each for each in ordered}


async def read_former_undoers(run: Attempt) -> list[ExecutionInfo]:
    """Return the runs that have tried to undo the same called task for earlier undoings of its caller."""
    found: list[ExecutionInfo] = []
    tags = run.lease.tags
    with suppress(ExecutionNotFound):
        while FORMER_TAG in tags:
            found.insert(0, await _info(run, tags[FORMER_TAG]))
            tags = found[0].tags
    return found


def _has_passed_over(undoing: ExecutionInfo, tasks: Sequence[ExecutionInfo]) -> bool:
    """Say whether an undoing has come to its end after these tasks. If it left them out, a function stood for them.

    The name of that function's step does not show it: a rerun that goes back numbers the lives anew.
    """
    failure = undoing.failure if undoing.public_state is PublicState.FAILED else None
    has_tried_all = failure is not None and failure.category == "not_undone"
    return (has_tried_all or undoing.public_state is PublicState.COMPLETED) and all(
        0 < (each.completed_at_ms or 0) < (undoing.completed_at_ms or 0) for each in tasks
    )


def _may_have_deeds(task: MemberInfo) -> bool:
    """A cancelled workflow may let a running task finish after its caller has ended, and register only then."""
    state = task.execution.public_state
    return state is PublicState.ACTIVE or (task.can_be_undone and state in TERMINAL_STATES)


async def undo_called(run: Attempt, called: Call, name: str) -> None:
    """Undo the tasks of a call, the last one first, or all at once if none has waited for another."""
    failures: list[HandlerError] = []
    own = await steps_of(run).journal.read()
    if name in own.steps and not called.has_begun(name, own, run.lease.attempt_index):
        return  # at an earlier start, the replay has found a function of the caller for it
    if any(each.public_state is not PublicState.COMPLETED for each in called.tasks):
        raise await run.pause_until(LOOK_AGAIN_S)  # such tasks undo their own deeds, or still run

    async def undo(number: int) -> None:
        info, call = called.tasks[number], called.name_task(name, number)
        try:
            # The undoing starts again after each call, so a read for the stored ones would be quadratic.
            is_stored = call in own.steps and own.large_call(call) is None
            members = () if is_stored else (await _undoer(run, called, info),)
            await calls.call(steps_of(run), call, lambda: members, RawTask(info.kind))
        except HandlerError as error:
            failures.append(error)

    if (
        not called.is_ordered
        and len(called.tasks) > ONE_BY_ONE_MAX
        and not await _has_begun_singly(run, name)
    ):
        members = [replace(await _undoer(run, called, each), name=each.execution_id) for each in called.tasks]
        await calls.call(steps_of(run), f"{name}: all", lambda: members, RawTask(name))
    elif called.is_ordered:
        for number in reversed(range(len(called.tasks))):
            await undo(number)
    else:
        await asyncio.gather(*map(undo, range(len(called.tasks))))
    if failures:
        raise NotUndone(failures) from ExceptionGroup("not undone", failures)


async def check_may_undo(run: Attempt, execution_id: ExecutionId) -> None:
    """Refuse an undoing that the store has not begun: any client may submit a run with that tag."""
    undoer, undone = run.lease.execution_id, execution_id
    while True:
        above = await _caller_of(run, undoer)
        if above == undone:
            return
        caller = await _caller_of(run, undone)
        if above is None or caller is None or (await _info(run, above)).tags.get(UNDOES_TAG) != caller:
            raise PermanentError(f"this run does not undo {execution_id}", category="not_undone")
        undoer, undone = above, caller


async def _caller_of(run: Attempt, execution_id: ExecutionId) -> ExecutionId | None:
    """Return the task that has called another one, by itself or as part of a workflow."""
    above = (await _info(run, execution_id)).flow_id
    while above is not None:
        info = await _info(run, above)
        if info.lane != FLOW_LANE:
            return info.execution_id
        above = info.flow_id
    return None


async def _info(run: Attempt, execution_id: str) -> ExecutionInfo:
    return await run.reads.execution.read_info(ExecutionReadInfo(execution_id=ExecutionId(execution_id)))


async def _has_begun_singly(run: Attempt, name: str) -> bool:
    """Say whether an earlier release has begun to undo the tasks of a call one by one."""
    names = {each.name for each in await read_members(run.reads, run.lease.execution_id)}
    return any(each.startswith(f"{name}: ") for each in names - {f"{name}: all"})


async def _undoer(run: Attempt, called: Call, info: ExecutionInfo) -> FlowMember:
    member = undoer_of(await run.reads.execution.describe(ExecutionDescribe(execution_id=info.execution_id)))
    former = called.former.get(info.execution_id)
    return replace(member, tags={**member.tags, FORMER_TAG: former.info.execution_id}) if former else member
