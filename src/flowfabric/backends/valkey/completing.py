"""Completing executions in the usual way: those of one partition that are completed at once share a call.

What callers hand in during one turn of the event loop goes out together; each gets an outcome of its own. What must
stay true: no call has one execution twice, and a caller that is cancelled takes nobody with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from flowfabric.backends.deciding import Operate
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.keys import Partition, Partitions
from flowfabric.backends.valkey.record import INLINE_BYTES_MAX
from flowfabric.backends.valkey.turn import Turns, tell
from flowfabric.contract.execution import ExecutionComplete, ExecutionCompleted
from flowfabric.contract.ids import execution_uuid
from flowfabric.contract.payloads import Fence
from flowfabric.contract.repetition import actor_of, complete_digest
from flowfabric.contract.states import PublicState

TOGETHER_MAX: Final = 16
"""Completions in one call: the server serves nobody else meanwhile."""


class _Entry:
    """One completion on its way."""

    __slots__ = ("answer", "command", "fence", "key", "partition")

    def __init__(self, command: ExecutionComplete, fence: Fence, partition: Partition) -> None:
        self.command = command
        self.fence = fence
        self.partition = partition
        self.key = partition.execution(execution_uuid(command.execution_id))
        self.answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def values(self) -> Sequence[Any]:
        """Return the nine values of the call."""
        command, fence, payload = self.command, self.fence, self.command.result
        return (
            fence.lease_id,
            fence.lease_epoch,
            fence.attempt_id,
            fence.lane or "",
            fence.route or "",
            complete_digest(command),
            actor_of(command.source, command.actor) or "",
            "" if payload is None else payload.content_type,
            "" if payload is None else payload.data,
        )


class Completer:
    """Completes executions on one store."""

    def __init__(self, calls: Calls, partitions: Partitions, by_rule: Operate) -> None:
        self._calls = calls
        self._partitions = partitions
        self._by_rule = by_rule
        """Completes what is not completed in the usual way."""
        self._turns: Final = Turns(self._sort)

    async def complete(self, command: ExecutionComplete) -> ExecutionCompleted:
        """End with success."""
        command.check()
        completed_at_ms = await self._complete(command)
        if completed_at_ms is None:
            return await self._by_rule(command)
        return ExecutionCompleted(
            execution_id=command.execution_id,
            public_state=PublicState.COMPLETED,
            completed_at_ms=completed_at_ms,
        )

    async def _complete(self, command: ExecutionComplete) -> int | None:
        """Complete an execution and return the instant; None, and nothing was done, when that takes the rules."""
        fence, payload = command.fence, command.result
        if fence is None or fence.lease_id is None or fence.attempt_id is None or fence.after:
            return None
        if payload is not None and len(payload.data) > INLINE_BYTES_MAX:
            return None
        entry = _Entry(command, fence, self._partitions.of(command.execution_id))
        self._turns.add(entry)
        return await entry.answer or None

    async def _sort(self, turn: Sequence[_Entry]) -> None:
        """Send the entries of one turn: those of one partition together, but an execution once in a call.

        Making the calls takes a while. What else the turn sends, the next claim above all, goes out before, so that the
        server has something to do meanwhile.
        """
        groups: dict[int, dict[str, _Entry]] = {}
        try:
            await asyncio.sleep(0)
            for entry in turn:
                if entry.answer.done():
                    continue
                group = groups.setdefault(entry.partition.number, {})
                if len(group) >= TOGETHER_MAX or entry.key in group:
                    self._turns.spawn(self._call(tuple(group.values())))
                    group.clear()
                group[entry.key] = entry
        except BaseException as error:
            tell((entry.answer for entry in turn), error)
            raise
        for group in groups.values():
            self._turns.spawn(self._call(tuple(group.values())))

    async def _call(self, group: Sequence[_Entry]) -> None:
        partition = group[0].partition
        try:
            answers = await self._calls.call(
                partition,
                "execution_complete",
                (partition.due, partition.own, partition.done, *(entry.key for entry in group)),
                commands=[value for entry in group for value in entry.values()],
            )
        except BaseException as error:
            tell((entry.answer for entry in group), error)
            if not isinstance(error, Exception):
                raise
            return
        for entry, answer in zip(group, answers, strict=True):
            if not entry.answer.done():
                entry.answer.set_result(answer)
