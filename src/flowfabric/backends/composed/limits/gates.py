"""Claims at full limits, in one process and namespace.

A limit that denies a run closes its gate (`contract/gates.py`). Claims then skip the runs behind it, and enter it only
for as many runs as the limit has room for. The gate opens when no run waits behind it. Gates only save leases that
would be denied: the book still admits each run.

Each look at the store carries the claim's id, so a repetition finds its leases in any process. One claim therefore
has one look at a time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.backends.composed.limits.book import Rooms, SharedBook
from flowfabric.backends.composed.limits.implied import EVERY_LANE, ImpliedLimits
from flowfabric.contract import gates
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.ids import Lane
from flowfabric.contract.lease import NO_KIND, Lease, LeaseClaim, LeasesClaimed
from flowfabric.contract.limit import Amounts, Need
from flowfabric.deadlines import drop_error
from flowfabric.rules.admission import Admit, Denial
from flowfabric.rules.limit_book import wants_of_standings

POLL_S: Final = 0.1
"""How often waiting claims read whether another process has made room."""
PROBE_S: Final = 1.0
"""How often a claim looks behind a gate with room, if no denied run fits it. Others of its kind may wait there."""

StoreClaim = Callable[[LeaseClaim], Awaitable[LeasesClaimed]]
"""The store's own claim, which knows nothing of limits."""
Route = tuple[str, str, tuple[str, ...]]
"""Lane, task and required capabilities of a waiting run."""


class _Gate(msgspec.Struct):
    """A closed gate."""

    name: str
    limit: str
    estimate: Amounts = {}
    """Of the run that was denied last."""
    room: int = 0
    routes: set[Route] = set()
    has_values: bool = False
    """Its limit counts each value of an argument by itself."""
    is_of_task: bool = False
    """Its limit is a task's quota, which the task's next run defines again."""
    is_unread: bool = False
    """It was closed because the book was away."""
    empty_at: dict[object, float] = {}
    """When claims found nothing more behind it, by their `_reach`."""

    def has_work_for(self, command: LeaseClaim) -> bool:
        if any(_fits(command, route) for route in self.routes):
            return True
        return time.monotonic() >= self.empty_at.get(_reach(command), -math.inf) + PROBE_S


class _WaitingClaim(msgspec.Struct, frozen=True, eq=False):
    command: LeaseClaim
    skips: frozenset[str]
    woken: asyncio.Event


class Gates:
    """The closed gates of one namespace; false if there are none."""

    def __init__(
        self, book: SharedBook, implied: ImpliedLimits, refresh: Callable[[], Awaitable[None]]
    ) -> None:
        self._book: Final = book
        self._implied: Final = implied
        self._refresh: Final = refresh
        self._closed: Final[dict[str, _Gate]] = {}
        self._by_limit: Final[dict[str, dict[str, _Gate]]] = {}
        self._waiting: Final[dict[_WaitingClaim, None]] = {}
        self._polled_at = 0.0
        self._is_gates_turn = False

    def __bool__(self) -> bool:
        return bool(self._closed)

    # Closing and opening ------------------------------------------------------------------------------------------

    def close(self, lease: Lease, run: Admit, denial: Denial) -> None:
        """Close the gates of the limits that denied a run, unless it fails or is delayed."""
        if denial.again_at_ms is None and all(each.on_hard_limit != "fail" for each in denial.held):
            full = {(each.concept[0], each.name) for each in denial.held}
            for need in run.needs:
                if (need.limit[0], need.name) in full:
                    self._close(need, lease, denial.estimate)

    def close_unread(self, lease: Lease, run: Admit) -> None:
        """Close all gates of a run until the book answers again."""
        for need in run.needs:
            is_open = need.gate not in self._closed
            self._close(need, lease, run.estimate).is_unread |= is_open

    def _close(self, need: Need, lease: Lease, estimate: Amounts) -> _Gate:
        gate = self._closed.setdefault(need.gate, _Gate(need.gate, need.limit))
        self._by_limit.setdefault(need.limit, {})[need.gate] = gate
        gate.estimate, gate.room = estimate, 0
        gate.has_values = need.standing != need.limit
        gate.is_of_task = need.name.startswith("kind:")
        required = lease.policy.routing_requirements
        gate.routes.add(
            (lease.lane, lease.kind, required.required_capabilities if required is not None else ())
        )
        return gate

    def open(self, name: str) -> None:
        """Open a gate, and restart the claims that skip it."""
        gate = self._closed.pop(name, None)
        if gate is None:
            return
        del self._by_limit[gate.limit][name]
        if not self._by_limit[gate.limit]:
            del self._by_limit[gate.limit]
        for claim in self._waiting:
            if name in claim.skips:
                claim.woken.set()

    def update(self, rooms: Rooms) -> None:
        """Note the room in limits, and wake claims for it."""
        for key, room in rooms.items():
            for gate in [*self._by_limit.get(key, {}).values()]:
                gate.room = room.for_how_many(gate.estimate) if room is not None else 0
                if gate.is_of_task if room is None else gate.has_values and gate.room:
                    self.open(gate.name)
                elif gate.room:
                    self._wake(gate)

    def hand_over(self, needs: Sequence[Need]) -> bool:
        """Wake a claim that waits only for one of these slots, ahead of its release; return whether there is one.

        The slot is then released and taken in one decision.
        """
        for need in needs:
            gate = self._closed.get(need.gate)
            is_full_quota = gate is not None and gate.room == 0 and need.limit.startswith("q")
            if (
                gate
                and is_full_quota
                and all(each.room for each in self._closed.values() if each is not gate)
            ):
                gate.room = 1
                return self._wake(gate)
        return False

    def _wake(self, gate: _Gate) -> bool:
        """Wake as many fitting claims as a gate has room for; return whether there are any."""
        left = gate.room
        for claim in self._waiting:
            if left <= 0:
                break
            if not claim.woken.is_set() and gate.has_work_for(claim.command):
                claim.woken.set()
                left -= claim.command.max_tasks
        return left < gate.room

    async def _poll(self) -> bool:
        """Read the room in all full limits; return whether gates have opened because the book is back."""
        self._polled_at = time.monotonic()
        keys = [*self._by_limit]
        try:
            await self._book.decide(
                lambda book: [book.standing(key) for key in keys], wants_of_standings(keys)
            )
        except FlowFabricError:
            return False  # runs with these limits go on waiting, and others do not
        unread = [gate.name for gate in self._closed.values() if gate.is_unread]
        for name in unread:
            self.open(name)
        return bool(unread)

    # Claiming -----------------------------------------------------------------------------------------------------

    async def claim(self, store_claim: StoreClaim, command: LeaseClaim, until: float) -> tuple[Lease, ...]:
        """Lease behind gates with room and outside all gates, in turns, so that neither starves."""
        self._is_gates_turn = not self._is_gates_turn
        if self._is_gates_turn and (leases := await self._enter(store_claim, command)):
            return leases
        outside = self._outside(command, 0)
        if not outside.lanes:  # all its queues are full, but it may be a repetition
            outside = replace(command, kinds=(NO_KIND,), wait_ms=0)
        if leases := (await store_claim(outside)).leases:
            return leases
        while True:
            is_reopened = await self._poll()
            if leases := await self._enter(store_claim, command):
                return leases
            if is_reopened:
                return (await store_claim(self._outside(command, 0))).leases
            if time.monotonic() >= until or not self._closed:
                return ()
            leases = await self._wait(store_claim, command, until)
            if leases or time.monotonic() < until:
                return leases

    def _entrances(self, command: LeaseClaim) -> Iterator[tuple[_Gate, LeaseClaim]]:
        """Yield the gates that have room and work for a claim, each with the claim of the runs behind it."""
        for gate in list(self._closed.values()):
            if gate.room > 0 and gate.has_work_for(command) and (inside := self._inside(command, gate)).lanes:
                yield gate, inside

    async def _enter(self, store_claim: StoreClaim, command: LeaseClaim) -> tuple[Lease, ...]:
        """Lease behind one gate, as many runs as it has room for."""
        for gate, inside in self._entrances(command):
            gate.room -= inside.max_tasks
            leases = (await store_claim(inside)).leases
            if len(leases) < inside.max_tasks and self._closed.get(gate.name) is gate:
                # No more runs that fit this claim wait there.
                gate.room += inside.max_tasks - len(leases)
                gate.empty_at[_reach(command)] = time.monotonic()
                gate.routes = {route for route in gate.routes if not _fits(command, route)}
                if not gate.routes:
                    self.open(gate.name)
            if leases:
                return leases
        return ()

    async def _wait(self, store_claim: StoreClaim, command: LeaseClaim, until: float) -> tuple[Lease, ...]:
        """Wait for runs outside the gates and for room behind one; return nothing when a gate opens."""
        claim = _WaitingClaim(command, frozenset(self._closed), asyncio.Event())
        self._waiting[claim] = None
        try:
            while claim.skips == self._closed.keys() and (left_s := until - time.monotonic()) > 0:
                outside = self._outside(command, int(left_s * 1_000) + 1)
                claiming: asyncio.Future[LeasesClaimed] = asyncio.ensure_future(
                    store_claim(outside) if outside.lanes else asyncio.get_running_loop().create_future()
                )
                claiming.add_done_callback(drop_error)  # this claim may be cancelled, or fail first
                try:
                    await self._wait_for_room(claim, claiming, until)
                finally:
                    if claiming.cancel():
                        await asyncio.wait({claiming})
                if not claiming.cancelled():
                    return claiming.result().leases
                if leases := await self._enter(store_claim, command):
                    return leases
            return ()
        finally:
            del self._waiting[claim]

    async def _wait_for_room(self, claim: _WaitingClaim, claiming: asyncio.Future[Any], until: float) -> None:
        """Wait until the claim can enter a gate, a gate opens, or `claiming` ends."""
        waking = asyncio.create_task(claim.woken.wait())
        try:
            while (pause_s := min(POLL_S, until - time.monotonic())) > 0:
                await asyncio.wait({waking, claiming}, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
                if claiming.done():
                    return
                if waking.done():
                    claim.woken.clear()
                    if any(self._entrances(claim.command)) or not claim.skips <= self._closed.keys():
                        return
                    waking = asyncio.create_task(claim.woken.wait())
                elif time.monotonic() >= self._implied.fresh_until:
                    await self._refresh()
                elif time.monotonic() - self._polled_at >= POLL_S:
                    await self._poll()
        finally:
            waking.cancel()

    def _outside(self, command: LeaseClaim, wait_ms: int) -> LeaseClaim:
        """Return the claim of runs behind no closed gate."""
        named = [gate for gate in self._closed if self._implied.lane_of(gate) is None]
        capabilities = gates.shunning(command.capabilities, named)
        lanes = self._open_lanes(command, self._closed)
        return replace(command, lanes=lanes, capabilities=capabilities, wait_ms=wait_ms)

    def _inside(self, command: LeaseClaim, gate: _Gate) -> LeaseClaim:
        """Return the claim of runs behind one gate, and behind no other one without room."""
        full = [name for name, each in self._closed.items() if each is not gate and each.room <= 0]
        lanes = self._open_lanes(command, full)
        own = self._implied.lane_of(gate.name)
        if own is None:
            capabilities = gates.entering(command.capabilities, gate.name, full)
        else:
            capabilities = gates.shunning(command.capabilities, full)
            lanes = tuple(lane for lane in lanes if own in (EVERY_LANE, lane))
        most = min(command.max_tasks, gate.room)
        return replace(command, lanes=lanes, capabilities=capabilities, max_tasks=most, wait_ms=0)

    def _open_lanes(self, command: LeaseClaim, closed: Iterable[str]) -> tuple[Lane, ...]:
        shut = self._implied.lanes_of(closed)
        return () if EVERY_LANE in shut else tuple(lane for lane in command.lanes if lane not in shut)


def _reach(command: LeaseClaim) -> object:
    return command.lanes, command.kinds, command.capabilities


def _fits(command: LeaseClaim, route: Route) -> bool:
    lane, kind, required = route
    is_capable = set(required) <= set(command.capabilities)
    return lane in command.lanes and (not command.kinds or kind in command.kinds) and is_capable
