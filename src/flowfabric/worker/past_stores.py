"""Stands in for the store while a history is played to a handler: reads come from the history, writes are dropped."""

from __future__ import annotations

import asyncio
import hashlib
from types import SimpleNamespace
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contract.errors import AboutChanged, ExecutionNotTerminal, FlowNotFound, Misuse
from flowfabric.contract.execution import ExecutionContext, ResultUnion
from flowfabric.contract.flow import FlowCall, FlowCalled, FlowListMembers, MemberPage
from flowfabric.contract.relations import end_key
from flowfabric.contract.signal import SignalInfo
from flowfabric.contract.step import Journal, StepsStored
from flowfabric.contract.suspension import WaitpointCreate, WaitpointInfo
from flowfabric.worker.history import Call, History

_TOKEN: Final = "played"  # noqa: S105 -- it opens nothing


class PastStores:
    """Answers for one run as its store would have, without remembering anything."""

    url: Final = "http://localhost"
    """Of the addresses that a handler makes for others: nobody gets them."""

    def __init__(self, history: History) -> None:
        self._history: History = history
        self._waitpoints: dict[str, WaitpointInfo] = {each.key: each for each in history.journal.waitpoints}
        self.called: dict[str, Call] = {each.name: each for each in history.called}
        """The latest call of each name."""
        self._ends: dict[str, ResultUnion | None] = {each.execution_id: each.end for each in history.called}
        for call in history.called:
            self._ends.update((each.info.execution.execution_id, each.end) for each in call.members)
        self.submitted: list[str] = []
        """The names of tasks that it starts now, and does not wait for."""
        self.lacking: str = ""
        """The refusal of a read that the history cannot answer, such as that of the winner of a race."""
        self.step: SimpleNamespace = SimpleNamespace(list=self._list_steps, store=self._store_steps)
        self.signal: SimpleNamespace = SimpleNamespace(list=self._list_signals)
        self.suspension: SimpleNamespace = SimpleNamespace(create_waitpoint=self._create_waitpoint)
        self.flow: SimpleNamespace = SimpleNamespace(call=self._call, list_members=self._list_members)
        self.execution: SimpleNamespace = SimpleNamespace(
            read_context=self._read_context, read_result=self._read_result
        )

    def __getattr__(self, concept: str) -> Any:
        self.lacking = f"it reads more from the store than its history has: {concept}"
        raise Misuse(self.lacking)

    async def _list_steps(self, _: object) -> Journal:
        return self._history.journal

    async def _store_steps(self, _: object) -> StepsStored:
        return StepsStored(steps=len(self._history.journal.steps))

    async def _list_signals(self, _: object) -> SimpleNamespace:
        signals: tuple[SignalInfo, ...] = self._history.journal.signals
        return SimpleNamespace(signals=signals)

    async def _create_waitpoint(self, command: WaitpointCreate) -> WaitpointInfo:
        digest = hashlib.sha256(command.about.data).hexdigest() if command.about is not None else ""
        known = self._waitpoints.get(command.key)
        if known is not None and not known.is_early:
            if digest not in ("", known.digest):
                raise AboutChanged
            return replace(known, links=(), url="", token=_TOKEN)
        now_ms = self._history.read_at_ms
        length_ms = command.expires_in_ms
        return WaitpointInfo(
            waitpoint_id=command.key,
            key=command.key,
            created_at_ms=now_ms,
            expires_at_ms=None if length_ms is None else now_ms + length_ms,
            digest=digest,
            token=_TOKEN,
        )

    async def _call(self, command: FlowCall) -> FlowCalled:
        known = self.called.get(command.name)
        if known is None and command.outlives:
            self.submitted.append(command.name)
        return FlowCalled(
            child_id=known.execution_id if known is not None else command.execution_id,
            has_ended=known is not None and known.end is not None,
            waitpoint=end_key(command.name, self._history.attempt_index),
        )

    async def _read_context(self, _: object) -> ExecutionContext:
        return ExecutionContext(
            execution_id=self._history.execution_id,
            kind=self._history.kind,
            input=self._history.input,
            tags=self._history.tags,
        )

    async def _read_result(self, command: Any) -> ResultUnion:
        if (end := self._ends.get(command.execution_id)) is not None:
            return end
        await asyncio.sleep(command.wait_ms / 1_000)
        raise ExecutionNotTerminal

    async def _list_members(self, command: FlowListMembers) -> MemberPage:
        for call in self._history.called:
            if call.execution_id == command.flow_id and call.members:
                return MemberPage(members=tuple(each.info for each in call.members), next_cursor=None)
        raise FlowNotFound  # so the failure of any other workflow stays unexplained
