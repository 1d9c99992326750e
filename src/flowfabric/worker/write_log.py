"""The latest writes under a lease, kept to send them again if a failover loses them.

A lease can outlast a failover that loses its steps, waitpoints or calls. So each write has a number, and names the
acknowledged ones. The store refuses a write or an end that follows a lost write. If that is no longer kept here, the
lease counts as lost, and the run goes on as after a crash. Either way its history has no hole.

The failover may have lost signals too, which cannot be sent again. After a repair, a command that counts signals
therefore gives way to a new start of the handler, which counts them anew.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeVar, cast

from msgspec.structs import replace

from flowfabric.contract import write_numbers
from flowfabric.contract.errors import Refused, StaleLease
from flowfabric.contract.execution import ExecutionComplete
from flowfabric.contract.flow import FlowCall
from flowfabric.contract.step import TO_UNDO, StepsRestart, StepsStore
from flowfabric.contract.suspension import AlreadySatisfied, Suspend, WaitpointCreate, WaitpointInfo
from flowfabric.contract.transient import is_unanswered
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.worker")

Write = StepsStore | StepsRestart | WaitpointCreate | FlowCall
Reply = TypeVar("Reply")

KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
PART_BYTES: Final = 1_024
"""Counted for each command, step and member beside its payload."""
REPAIRS_MAX: Final = 16
"""Of one call. Each takes another failover."""


class _Entry(NamedTuple):
    number: int
    call: Callable[[Any], Awaitable[Any]]
    command: Write
    size: int


class WriteLog:
    """The writes of one lease. Belongs to the worker's event loop."""

    def __init__(self) -> None:
        self._last: int = 0
        self._acknowledged: str = ""
        self._entries: Final[deque[_Entry]] = deque()
        self._size: int = 0
        self._outlasts_success: bool = False
        """A call or an undo function was written. Steps alone do not matter once the run has completed."""
        self._repairing: Final = asyncio.Lock()
        self._repairs: int = 0
        self.has_given_up: bool = False
        """A write is lost for good. The lease goes on in the store, and should be released."""

    async def write(self, call: Callable[[Any], Awaitable[Reply]], command: Write) -> Reply:
        """Make a numbered write. Raises: `StaleLease`, if an earlier one is lost for good."""
        assert command.fence is not None, "its holder sends it"
        self._last = number = self._last + 1
        command = replace(command, fence=replace(command.fence, write=number, after=self._acknowledged))
        reply = await self._send(call, command)
        self._acknowledged = write_numbers.add(self._acknowledged, number, closes_gaps=False)
        self._outlasts_success |= _outlasts_success(command)
        if isinstance(reply, WaitpointInfo):  # tokens and links name its instant
            since_ms, until_ms = reply.created_at_ms, reply.expires_at_ms
            length_ms = until_ms and max(0, until_ms - since_ms)
            command = replace(command, created_at_ms=since_ms, expires_in_ms=length_ms)
        self._entries.append(entry := _Entry(number, call, command, _measure(command)))
        self._size += entry.size
        while self._size > KEPT_BYTES_MAX:
            self._size -= self._entries.popleft().size
        return reply

    async def end(self, call: Callable[[Any], Awaitable[Reply]], ending: Any) -> Reply:
        """End the lease, once the store has all its writes. Raises: as `write`."""
        if isinstance(ending, ExecutionComplete) and not self._outlasts_success:
            return await call(ending)  # the stores' native functions take it then
        assert ending.fence is not None, "its holder sends it"
        return await self._send(call, replace(ending, fence=replace(ending.fence, after=self._acknowledged)))

    async def _send(self, call: Callable[[Any], Awaitable[Reply]], command: Any) -> Reply:
        for _ in range(REPAIRS_MAX):
            repairs = self._repairs
            if repairs and isinstance(command, Suspend):
                return cast("Reply", AlreadySatisfied(execution_id=command.execution_id))
            try:
                return await call(command)
            except StaleLease as refusal:
                if not isinstance(kept := refusal.details.get(write_numbers.KEPT), str):
                    raise
            async with self._repairing:
                if (repairs == self._repairs and not await self._repair(kept)) or _drops_signals(command):
                    break
        self.has_given_up = True
        _LOG.warning("writes_lost", execution_id=command.execution_id)
        raise StaleLease("the store has lost writes of this lease, and they cannot be made again")

    async def _repair(self, kept: str) -> bool:
        """Send the lost writes again, oldest first. Return whether the store has taken any."""
        lost = [
            each for each in self._entries if not write_numbers.has_all(kept, f"{each.number}-{each.number}")
        ]
        repairs = self._repairs
        for entry in takewhile(lambda each: not _drops_signals(each.command), lost):
            try:
                await entry.call(entry.command)
            except Refused as error:
                if is_unanswered(error):
                    raise
                break  # an older one is lost too, or the lease
            self._repairs += 1
        if count := self._repairs - repairs:
            _LOG.warning("writes_repeated", execution_id=lost[0].command.execution_id, count=count)
        return count > 0


def _drops_signals(command: object) -> bool:
    return isinstance(command, StepsRestart) and bool(command.taken)


def _outlasts_success(command: Write) -> bool:
    if isinstance(command, StepsStore):
        return any(step.name.startswith(TO_UNDO) for step in command.steps)
    return isinstance(command, FlowCall)


def _measure(command: Write) -> int:
    """Estimate the memory of a command."""
    match command:
        case StepsStore():
            payloads = [step.payload for step in command.steps]
        case FlowCall():
            payloads = [member.input for member in command.members]
        case StepsRestart():
            payloads = [command.input]
        case WaitpointCreate():
            payloads = [command.about] if command.about is not None else []
    return sum([len(each.data) + PART_BYTES for each in payloads], PART_BYTES)
