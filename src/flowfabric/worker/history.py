"""The history of a run: all that decides how its handler goes on, read from a store or from a file.

It can be played to other code without a store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal

import msgspec

from flowfabric.client.merged_results import read_context, read_result
from flowfabric.contract import ids, limits
from flowfabric.contract.attempt import AttemptList
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import ExecutionNotFound, ExecutionNotTerminal, Misuse
from flowfabric.contract.execution import (
    ExecutionDescribe,
    ExecutionInfo,
    ExecutionReadContext,
    ExecutionReadResult,
    ExecutionSnapshot,
    ResultUnion,
)
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.flow_graph import call_id
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import FLOW_LANE, UNDOES_TAG
from flowfabric.contract.states import ATTEMPT_ENDED, TERMINAL_STATES, PublicState
from flowfabric.contract.step import UNDOER, Journal, StepList
from flowfabric.payloads.reading import read_steps
from flowfabric.worker.members import AT_ONCE, read_members
from flowfabric.worker.step_records import is_large_call, with_large_calls

CALLED_MAX: Final = limits.FLOW_PAGE_MAX
"""So many of the tasks that a run has called are read: of further ones nothing is compared."""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A task of a failed `map`."""

    info: MemberInfo
    end: ResultUnion


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """A task or workflow that the run has called."""

    execution_id: ExecutionId
    name: str
    input: Payload | None = None
    """None for several together, such as those of `ctx.map`."""
    end: ResultUnion | None = None
    """How it has ended, if that is not among the steps."""
    members: tuple[Member, ...] = ()
    """Only of a failed `map` whose outcomes the handler got, and that were too large to store."""


class History(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one run at an instant."""

    format: Literal[1] = 1
    execution_id: ExecutionId
    kind: ids.Kind
    lane: ids.Lane
    namespace: ids.Namespace
    priority: int
    tags: dict[str, str]
    idempotency_key: str | None
    creator: str
    created_at_ms: int
    deadline_at_ms: int | None
    attempt_index: int
    """Of the attempt that goes on, or comes next."""
    retry_count: int = 0
    max_retries: int = 0
    read_at_ms: int
    input: Payload
    journal: Journal
    called: tuple[Call, ...] = ()
    failure: str = ""
    """The message of its last failed attempt."""
    undoes: History | None = None
    """That of the run which this one undoes."""

    @property
    def has_begun(self) -> bool:
        """Whether anything is kept: otherwise the handler begins as it would for new work."""
        return bool(self.journal.steps or self.journal.waitpoints)


async def read_history(stores: Stores, execution_id: ExecutionId, now_ms: int) -> History:
    """Read the history of a run; nothing is changed.

    Refuses: `execution_not_found`.
    """
    # Before the journal: without the entries that have led to a call, the handler may give its number to another one.
    members = await read_members(stores, execution_id)
    snapshot, context, journal = await asyncio.gather(
        stores.execution.describe(ExecutionDescribe(execution_id=execution_id)),
        read_context(stores, ExecutionReadContext(execution_id=execution_id)),
        stores.step.list(StepList(execution_id=execution_id)),
    )
    journal = await read_steps(journal)
    attempt, index = snapshot.current_attempt, 0
    if attempt is not None:
        index = attempt.attempt_index + (attempt.state in ATTEMPT_ENDED)
    return History(
        execution_id=snapshot.execution_id,
        kind=snapshot.kind,
        lane=snapshot.lane,
        namespace=snapshot.namespace,
        priority=snapshot.priority,
        tags=snapshot.tags,
        idempotency_key=snapshot.idempotency_key,
        creator=snapshot.creator,
        created_at_ms=snapshot.created_at_ms,
        deadline_at_ms=snapshot.deadline_at_ms,
        attempt_index=index,
        retry_count=snapshot.retry_count,
        max_retries=retry.max_retries if (retry := snapshot.policy.retry_policy) is not None else 0,
        read_at_ms=now_ms,
        input=context.input,
        journal=journal,
        called=await _read_called(stores, execution_id, journal, members),
        failure=await _read_failure(stores, snapshot),
        undoes=await _read_undone(stores, snapshot, now_ms),
    )


def history_from(data: bytes) -> History:
    """Read a history that was saved as JSON.

    Raises: `Misuse` for anything else.
    """
    try:
        return msgspec.json.decode(data, type=History)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Misuse(
            f"this is no history of a run: {error}",
            next="`flowfabric check app.py ID --save FOLDER` saves one",
        ) from error


async def _read_undone(stores: Stores, snapshot: ExecutionSnapshot, now_ms: int) -> History | None:
    """Read the history of the run that this one undoes, if it does."""
    undone = snapshot.tags.get(UNDOES_TAG)
    return await read_history(stores, ExecutionId(undone), now_ms) if undone is not None else None


async def _read_failure(stores: Stores, snapshot: ExecutionSnapshot) -> str:
    """Return how the run has failed last; while it is tried again, its last attempt has that."""
    if snapshot.failure is not None or not snapshot.retry_count:
        return snapshot.failure.message if snapshot.failure is not None else ""
    command = AttemptList(execution_id=snapshot.execution_id, limit=limits.ATTEMPT_PAGE_MAX)
    attempts = [each async for page in pages(stores.attempt.list, command) for each in page.attempts]
    return next((each.failure.message for each in reversed(attempts) if each.failure is not None), "")


async def _read_called(
    stores: Stores, execution_id: ExecutionId, journal: Journal, every: Sequence[MemberInfo]
) -> tuple[Call, ...]:
    """Read the calls that the handler can still find: not those from before it began anew, or before a whole rerun."""
    kept, since_ms = {step.name for step in journal.steps}, journal.calls_since_ms
    large = {name for name, step in with_large_calls(journal.steps).items() if is_large_call(step)}

    def is_found(name: str, run: ExecutionInfo) -> bool:
        is_current = run.created_at_ms > since_ms or run.execution_id == call_id(execution_id, since_ms, name)
        return name != UNDOER and (is_current or name in large)  # a rerun may go back to an earlier life

    members = [each for each in every if is_found(each.name, each.execution)][:CALLED_MAX]

    async def read(member: MemberInfo) -> Call | None:
        with suppress(ExecutionNotFound):  # retention has removed it just now
            return await _read_one(stores, member, kept, large)
        return None

    return tuple(filter(None, await asyncio.gather(*map(read, members))))


async def _read_one(stores: Stores, member: MemberInfo, kept: set[str], large: set[str]) -> Call:
    execution = member.execution
    found: Payload | None = None
    end: ResultUnion | None = None
    if execution.lane != FLOW_LANE:
        command = ExecutionReadContext(execution_id=execution.execution_id)
        found = (await read_context(stores, command)).input
    # The outcomes of a failed `map` are with its members. Without them, the task still waits.
    is_in_members = execution.lane == FLOW_LANE and execution.public_state is PublicState.FAILED
    members = (
        await _read_ends(stores, execution.execution_id) if is_in_members and member.name in large else ()
    )
    has_ended = bool(members) if is_in_members else execution.public_state in TERMINAL_STATES
    if member.name not in kept and has_ended:
        with suppress(ExecutionNotTerminal):  # it has been rerun just now
            end = await read_result(stores, ExecutionReadResult(execution_id=execution.execution_id))
    return Call(execution_id=execution.execution_id, name=member.name, input=found, end=end, members=members)


async def _read_ends(stores: Stores, flow_id: ExecutionId) -> tuple[Member, ...]:
    """Read the tasks of a `map` with their ends; none if one has not ended."""

    async def read(info: MemberInfo) -> Member:
        command = ExecutionReadResult(execution_id=info.execution.execution_id)
        return Member(info=info, end=await read_result(stores, command))

    tasks = [each for each in await read_members(stores, flow_id) if not each.is_flow]
    if any(each.execution.public_state not in TERMINAL_STATES for each in tasks):
        return ()
    found: list[Member] = []
    try:
        for start in range(0, len(tasks), AT_ONCE):
            found += await asyncio.gather(*map(read, tasks[start : start + AT_ONCE]))
    except ExecutionNotTerminal:  # one has been rerun just now
        return ()
    return tuple(found)
