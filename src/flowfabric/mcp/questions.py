"""The open approvals of a run and of the runs that it waits for, as questions to an assistant's user.

A question has one key, which is its waitpoint's id, and is asked once: the protocol has no key come again after its
answer, whatever that was. What the user has answered is a tag of the run that asks, so that every server knows.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

import msgspec

from flowfabric.client.answering import choose, payload_of, send
from flowfabric.client.facade import Client
from flowfabric.contract import limits
from flowfabric.contract.errors import (
    AboutChanged,
    Forbidden,
    OwnSubmission,
    Refused,
    WaitpointClosed,
    WaitpointNotFound,
)
from flowfabric.contract.execution import ExecutionReadInfo, ExecutionSetTags
from flowfabric.contract.flow import FlowListMembers
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import called_by
from flowfabric.contract.signal import SignalAccepted
from flowfabric.contract.states import PublicState
from flowfabric.contract.suspension import WaitpointInfo, WaitpointList, WaitpointRead

ABOUT_MAX: Final = 4_000
"""Characters of what somebody is asked about."""
RUNS_MAX: Final = 200
"""Of the runs that a task waits for, so many are asked what they ask."""
ANSWERED: Final = "mcp.answered"
"""The tag of a run with the ids of its latest waitpoints that a user was asked about and that stayed open."""
ANSWERED_MAX: Final = 30
"""Ids that fit into a tag."""
REMEMBERED_MAX: Final = 1_000

_WAITS: Final = frozenset({PublicState.SUSPENDED, PublicState.WAITING_CHILDREN})


class Question(msgspec.Struct, frozen=True):
    """Something to approve."""

    execution_id: ExecutionId
    waitpoint: WaitpointInfo


class Questions:
    """Finds what is asked, and answers it."""

    def __init__(self, ff: Client) -> None:
        """Take the client that reads and decides."""
        self._ff: Client = ff
        self._answered: deque[str] = deque(maxlen=REMEMBERED_MAX)
        """Of runs whose tags this client may not set."""

    async def of(
        self, execution_id: ExecutionId, tags: dict[str, str], *, only_awaited: bool
    ) -> list[Question]:
        """Return the approvals of a run, and of the runs that it has called.

        An answer may come while its run works for a moment, and awaits nothing.
        """
        found: list[Question] = []
        waiting, seen = deque([(execution_id, tags, False)]), 0
        while waiting and seen < RUNS_MAX:
            run_id, tags, is_flow = waiting.popleft()
            seen += 1
            page = await self._ff.stores.suspension.list_waitpoints(WaitpointList(execution_id=run_id))
            answered = tags.get(ANSWERED, "")
            found += [
                Question(run_id, each)
                for each in page.waitpoints
                if each.digest
                and (not only_awaited or page.awaited is None or each.key in page.awaited)
                and each.waitpoint_id not in answered
                and each.waitpoint_id not in self._answered
            ]
            calls = {called_by(each.key) for each in page.waitpoints} - {None}
            if calls or is_flow:
                waiting += await self._members(run_id, None if is_flow else calls)
        return found

    async def _members(
        self, run_id: ExecutionId, names: set[str | None] | None
    ) -> list[tuple[ExecutionId, dict[str, str], bool]]:
        """Return the members of a run that wait: all, or those of these names."""
        found: list[tuple[ExecutionId, dict[str, str], bool]] = []
        command = FlowListMembers(flow_id=run_id, limit=limits.FLOW_PAGE_MAX)
        async for page in pages(self._ff.stores.flow.list_members, command):
            found += [
                (each.execution.execution_id, each.execution.tags, each.is_flow)
                for each in page.members
                if each.execution.public_state in _WAITS and (names is None or each.name in names)
            ]
            if len(found) >= RUNS_MAX:
                break
        return found

    async def ask(self, question: Question) -> dict[str, Any]:
        """Return a question as the protocol has it."""
        point = question.waitpoint
        command = WaitpointRead(execution_id=question.execution_id, waitpoint_id=point.waitpoint_id)
        about = (await self._ff.stores.suspension.read_waitpoint(command)).about
        text = about.data.decode("utf-8", "replace") if about is not None else ""
        if len(text) > ABOUT_MAX:
            warning = f"You decide about {len(text):,} characters, and see only the first {ABOUT_MAX:,}"
            text = f"{warning}: {text[:ABOUT_MAX]}"
        return {
            "method": "elicitation/create",
            "params": {
                "mode": "form",
                "message": f"Approve {point.key!r}? {text}".strip(),
                "requestedSchema": {"type": "object", "properties": {}},
            },
        }

    async def answer(self, question: Question, action: object) -> None:
        """Decide as the user has, and have them asked no more. Raises `Forbidden` if this client may not decide."""
        stores, run_id, shown = self._ff.stores, question.execution_id, question.waitpoint
        try:
            if action in ("accept", "decline"):
                await choose(stores, run_id, shown.key)  # only a check: a rerun may ask something else there
                name = "approved" if action == "accept" else "rejected"
                reply = await send(stores, run_id, shown, name, payload_of(None), "")
                if isinstance(reply, SignalAccepted) and reply.resumed:
                    return
        except (WaitpointClosed, WaitpointNotFound, AboutChanged):  # somebody else was faster
            return
        except OwnSubmission:  # it waits for somebody else
            pass
        except Forbidden:
            self._answered.append(question.waitpoint.waitpoint_id)
            raise
        await self._remember(question)

    async def _remember(self, question: Question) -> None:
        info = await self._ff.stores.execution.read_info(
            ExecutionReadInfo(execution_id=question.execution_id)
        )
        answered = [*info.tags.get(ANSWERED, "").split(), question.waitpoint.waitpoint_id][-ANSWERED_MAX:]
        command = ExecutionSetTags(execution_id=question.execution_id, tags={ANSWERED: " ".join(answered)})
        try:
            await self._ff.stores.execution.set_tags(command)
        except Refused:  # its token does not allow it, or the run has too many tags
            self._answered.append(question.waitpoint.waitpoint_id)
