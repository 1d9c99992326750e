"""Reads of one execution: its state, its records, its payloads, and why it is not running."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from flowfabric.backends.waiting import WaitFor
from flowfabric.contract import projections
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import (
    ExecutionContext,
    ExecutionDescribe,
    ExecutionInfo,
    ExecutionReadContext,
    ExecutionReadInfo,
    ExecutionReadResult,
    ExecutionReadState,
    ExecutionSnapshot,
    ExecutionStateRead,
    Loaded,
    ResultUnion,
)
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import LaneState, PublicState
from flowfabric.contract.worker import WorkerRecord


class RunInContext(NamedTuple):
    """An execution with what tells why it is not running."""

    loaded: Loaded
    now_ms: int
    lane_state: LaneState
    workers: Sequence[WorkerRecord]
    are_all: bool
    """Whether these are all live workers of its namespace."""
    head_ms: int | None
    """The best place in line, if it `takes_turns`."""
    traceback: bytes | None
    """The document that `failed_attempt` names."""


class Executions(Protocol):
    """A store's reads of a run."""

    async def load(self, execution_id: ExecutionId) -> Loaded:
        """Load its records."""
        ...

    async def load_state(self, execution_id: ExecutionId) -> PublicState:
        """Load its public state."""
        ...

    async def load_input(self, execution_id: ExecutionId) -> tuple[Loaded, Payload]:
        """Load its records and its input."""
        ...

    async def load_result(self, execution_id: ExecutionId) -> tuple[Loaded, Payload | None]:
        """Load its records and its result, if it has one."""
        ...

    async def load_surrounded(self, execution_id: ExecutionId) -> RunInContext:
        """Load its records and what is around it."""
        ...


class ExecutionReads:
    """Reads of the executions of one store."""

    def __init__(self, executions: Executions, wait_for: WaitFor) -> None:
        self._executions = executions
        self._wait_for = wait_for

    async def describe(self, command: ExecutionDescribe) -> ExecutionSnapshot:
        """Read everything but the payloads."""
        command.check()
        found = await self._executions.load_surrounded(command.execution_id)
        waiting = projections.waiting(
            found.loaded,
            lane_state=found.lane_state,
            workers=found.workers,
            are_all=found.are_all,
            now_ms=found.now_ms,
            head_ms=found.head_ms,
        )
        return projections.snapshot(found.loaded, waiting=waiting, traceback=found.traceback)

    async def read_info(self, command: ExecutionReadInfo) -> ExecutionInfo:
        """Read the short record."""
        command.check()
        return projections.info(await self._executions.load(command.execution_id))

    async def read_state(self, command: ExecutionReadState) -> ExecutionStateRead:
        """Read the public state."""
        command.check()
        state = await self._executions.load_state(command.execution_id)
        return ExecutionStateRead(execution_id=command.execution_id, public_state=state)

    async def read_context(self, command: ExecutionReadContext) -> ExecutionContext:
        """Read input, kind and tags."""
        command.check()
        return projections.context(*await self._executions.load_input(command.execution_id))

    async def read_result(self, command: ExecutionReadResult) -> ResultUnion:
        """Read how it ended, waiting for the end."""
        command.check()

        async def look() -> ResultUnion | Refused:
            return projections.result(*await self._executions.load_result(command.execution_id))

        found: ResultUnion | Refused = await self._wait_for(
            look,
            _has_ended,
            execution_id=command.execution_id,
            wait_ms=command.wait_ms,
        )
        if isinstance(found, Refused):
            raise found
        return found


def _has_ended(outcome: object) -> bool:
    return not isinstance(outcome, Refused)
