"""Finds the next instant at which runs go on, and the reason why one does not, however far the clock is moved."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from flowfabric.client.run import Run
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend
from flowfabric.contract.change import ChangeRead
from flowfabric.contract.conditions import keys_of
from flowfabric.contract.errors import Refused
from flowfabric.contract.execution import ExecutionDescribe, ExecutionHeld, Waiting
from flowfabric.contract.flow import MemberInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import Held, HeldBy
from flowfabric.contract.paging import pages
from flowfabric.contract.relations import called_by
from flowfabric.contract.states import TERMINAL_STATES, PublicState
from flowfabric.contract.suspension import SuspensionInfo, SuspensionList, WaitpointList
from flowfabric.worker.members import read_members

_FOR_AN_OPERATOR: Final = frozenset({"no_capable_worker", "lane_paused", "lane_disabled"})


class Progress:
    """Belongs to one test."""

    def __init__(self, backend: Backend) -> None:
        """Know nothing yet."""
        self._backend: Final = backend
        self._quiet_since: str | None = None
        """A cursor of changes at which no run waited for the test."""

    async def next_due_ms(self) -> int | None:
        """Return the store's next timer, or the earlier instant at which a rate or reset has room: that is no timer."""
        timers = await self._backend.timers.read_due(1)
        instants = [timers.next_due_at_ms, *(await read_rooms(self._backend, timers.now_ms)).values()]
        return min((each for each in instants if each is not None), default=None)

    async def find_question(self, run: Run[Any]) -> str | None:
        """Return advice if a run, or one that it awaits, waits for an answer of the test."""
        if await self._stays_quiet():
            return None
        cursor = (await self._backend.change.read(ChangeRead())).next_cursor
        waits = await self._read_waits()
        if not any(map(_asks, waits.values())):
            self._quiet_since = cursor
            return None
        look_at = [(run.id, await run.state(), "")]
        while look_at:
            execution_id, state, path = look_at.pop()
            wait = waits.get(execution_id)
            if wait is None and state is not PublicState.WAITING_CHILDREN:
                continue  # it goes on by itself
            awaited = await self._awaited_by(execution_id, wait)
            if wait is not None and _asks(wait) and not awaited:
                return _advice_for(wait, path)
            look_at += [
                (each.execution.execution_id, each.execution.public_state, f"{path}.part({each.name!r})")
                for each in awaited
            ]
        return None

    async def find_hold(self, run: Run[Any]) -> str | None:
        """Return the reason if a run without a time limit waits only for a worker or room that time does not bring."""
        waits = await self._read_waits()
        look_at, reason = [run.id], None
        while look_at:
            found = await self._backend.execution.describe(ExecutionDescribe(execution_id=look_at.pop()))
            wait = waits.get(found.execution_id)
            if found.deadline_at_ms is not None or (wait is not None and wait.timeout_at_ms is not None):
                return None
            if found.waiting is not None and _is_for_good(found.waiting):
                reason = f"{found.kind} waits: {found.waiting.message}"
            elif wait is not None or found.public_state is PublicState.WAITING_CHILDREN:
                awaited = await self._awaited_by(found.execution_id, wait)
                look_at += [each.execution.execution_id for each in awaited]
            else:
                return None
        return reason

    async def _read_waits(self) -> dict[ExecutionId, SuspensionInfo]:
        listed = pages(self._backend.suspension.list, SuspensionList(limit=limits.SUSPENSION_PAGE_MAX))
        return {each.execution_id: each async for page in listed for each in page.suspensions}

    async def _awaited_by(self, execution_id: ExecutionId, wait: SuspensionInfo | None) -> list[MemberInfo]:
        """Return the unfinished runs that may end a wait. Any of its own may send the answer to a question."""
        names = None if wait is None or _asks(wait) else {called_by(key) for key in keys_of(wait.condition)}
        return [
            each
            for each in await read_members(self._backend, execution_id)
            if each.execution.public_state not in TERMINAL_STATES and (names is None or each.name in names)
        ]

    async def _stays_quiet(self) -> bool:
        """Say whether no run has begun to wait for the test since none did. It spares reading all that sleep."""
        after, self._quiet_since = self._quiet_since, None
        if after is None:
            return False
        page = await self._backend.change.read(ChangeRead(after=after, limit=limits.PAGE_MAX))
        if page.trimmed or len(page.changes) == limits.PAGE_MAX:
            return False
        for execution_id in {each.execution_id for each in page.changes}:
            with suppress(Refused):  # retention has removed it
                found = await self._backend.suspension.list_waitpoints(
                    WaitpointList(execution_id=execution_id)
                )
                if any(called_by(key) is None for key in found.awaited or ()):
                    return False
        self._quiet_since = page.next_cursor
        return True


async def read_rooms(backend: Backend, now_ms: int) -> dict[tuple[str, str, str], int]:
    """Return when a rate or reset next has room for the runs that it holds, by namespace, queue and task."""
    rooms: dict[tuple[str, str, str], int] = {}
    for group in (await backend.execution.held(ExecutionHeld())).groups:
        if later := [at_ms for each in group.waiting.limits if (at_ms := each.until_ms or 0) > now_ms]:
            rooms |= {(group.namespace, group.lane, kind): min(later) for kind in group.kinds}
    return rooms


def _asks(wait: SuspensionInfo) -> bool:
    """Say whether a run waits for the test, and not for time or for what it has called."""
    return any(called_by(key) is None for key in keys_of(wait.condition))


def _advice_for(asking: SuspensionInfo, path: str) -> str:
    keys = ", ".join(repr(waitpoint.key) for waitpoint in asking.waitpoints)
    until = "" if asking.timeout_at_ms is None else ", or advance the clock to its timeout"
    where = f"; it is run{path}" if path else ""
    return f"{asking.kind} waits for {keys}: approve, reject or signal it{until}{where}"


def _is_for_good(waiting: Waiting) -> bool:
    return waiting.reason in _FOR_AN_OPERATOR or any(map(_stays_full, waiting.limits))


def _stays_full(held: Held) -> bool:
    match held.reason:
        case HeldBy.MISSING:
            return True
        case HeldBy.RUNNING:
            return not held.maximum
        case HeldBy.RATE:
            return False
        case HeldBy.BUDGET:
            return held.wanted + (held.used if held.until_ms is None else 0) > held.maximum
