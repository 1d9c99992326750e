"""A store in memory, its engine, a client, and the clock they all go by."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import Final
from weakref import WeakSet

from flowfabric import backends
from flowfabric.backends.clock import MANUAL_START_MS, ManualClock
from flowfabric.client.facade import Client
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, DueKind
from flowfabric.contract.errors import Misuse, Refused
from flowfabric.contract.execution import ExecutionCount, ExecutionSettle
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import PublicState
from flowfabric.engine.timers import run_due
from flowfabric.testing.progress import read_rooms
from flowfabric.worker.heartbeat import TESTED

MEMORY_URL: Final = "sqlite:///:memory:"
UNDER_WAY: Final = frozenset({PublicState.WAITING, PublicState.RESUMABLE, PublicState.ACTIVE})
Work = frozenset[object]
"""Leases that are held, and counts of what is leased or can be."""
PATIENCE_S: Final = 1.0
"""So long by the real clock `advance` waits for handlers of which nothing is heard; half as long the next time."""
LOOK_EVERY_S: Final = 0.002
OUTLAST_EVERY_MS: Final = limits.LEASE_TTL_MAX_MS // 2
"""So often workers renew their leases while the clock is moved."""


class Embedded:
    """The store and clock that `embedded` yields."""

    def __init__(self, backend: Backend, clock: ManualClock) -> None:
        self.backend: Final = backend
        self.clock: Final = clock
        self.client: Final = Client(backend)
        self._outlasted_at_ms = clock.now_ms()
        self._waited_for: Work = frozenset()
        self._patience_s = PATIENCE_S
        TESTED[backend] = WeakSet()

    async def settle(self) -> int:
        """Do everything that is due now and return how much that was."""
        return await run_due(self.backend)

    async def advance(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        milliseconds: float = 0,
    ) -> int:
        """Move the clock forward, stopping at every time at which something is due or a limit has room again.

        Before the clock moves on, workers finish what they can: a task that waits for something else for longer than
        a second runs on meanwhile.
        Tasks that run meanwhile keep their leases, as they would if that time really passed. A worker that was given
        a `lease_ttl` loses them like a dead one when the clock moves further at once.
        Return how many timers fired.
        """
        length = timedelta(
            days=days, hours=hours, minutes=minutes, seconds=seconds, milliseconds=milliseconds
        )
        if length < timedelta():
            raise Misuse("time moves forward: use clock.advance for a clock that jumps back")
        now_ms = self.clock.now_ms()
        target_ms = now_ms + round(length / timedelta(milliseconds=1))
        fired = await self.settle()
        self._patience_s = PATIENCE_S
        await self._let_work()
        while now_ms < target_ms:
            if now_ms >= self._outlasted_at_ms + OUTLAST_EVERY_MS:
                await self._outlast(now_ms)
            next_due_ms = (await self.backend.timers.read_due(1)).next_due_at_ms
            rooms = (await read_rooms(self.backend, now_ms)).values() if TESTED[self.backend] else ()
            stops = [target_ms, self._outlasted_at_ms + OUTLAST_EVERY_MS, *rooms]
            if next_due_ms is not None and next_due_ms > now_ms:
                stops.append(next_due_ms)
            now_ms = min(stops)
            self.clock.set(now_ms)
            done = await self.settle()
            if done or now_ms in rooms:
                await self._let_work()
            fired += done
        await self._outlast(now_ms)
        return fired

    async def _let_work(self) -> None:
        """Wait until workers have nothing to do, or nothing changes for a while; that is not waited for again."""
        if not TESTED[self.backend]:
            return
        seen, since = await self._work(), time.monotonic()
        while seen - self._waited_for:
            # sleeps: handlers run by the real clock
            await asyncio.sleep(LOOK_EVERY_S)
            now = await self._work()
            if now != seen:
                seen, since = now, time.monotonic()
            elif time.monotonic() - since > self._patience_s:
                self._patience_s /= 2
                break
        self._waited_for = seen

    async def _work(self) -> Work:
        """Return what workers run, and how much they run or could."""
        keepers = tuple(TESTED[self.backend])
        running = {lease_id for keeper in keepers for lease_id in keeper.leases}
        counts = (await self.backend.execution.count(ExecutionCount())).counts
        held = {key[1:] for key in await read_rooms(self.backend, self.clock.now_ms())}
        under_way = {
            (each.public_state, each.lane, each.kind, each.count)
            for each in counts
            if each.public_state in UNDER_WAY
            and (each.public_state is PublicState.ACTIVE or (each.lane, each.kind) not in held)
            and any(keeper.serves(each.lane, each.kind) for keeper in keepers)
        }
        return frozenset(running | under_way)

    async def _outlast(self, now_ms: int) -> None:
        """Have workers do what they would have done by now."""
        self._outlasted_at_ms = now_ms
        for keeper in tuple(TESTED[self.backend]):
            await keeper.outlast()


async def _follow_up(backend: Backend) -> None:
    """Do what one operation leaves to the next, as with the end of hundreds of calls: no clock has to move for that."""
    before: list[ExecutionId] = []
    while True:
        batch = await backend.timers.read_due(limits.TIMER_BATCH_MAX)
        left = [
            due.execution_id
            for due in batch.due
            if due.kind is DueKind.SETTLE and due.due_at_ms == batch.now_ms and due.execution_id is not None
        ]
        for execution_id in left:
            with suppress(Refused):
                await backend.execution.settle(ExecutionSettle(execution_id=execution_id))
        if left == before:  # there is nothing more, or it cannot be done now
            await backend.timers.wait_change(batch.next_due_at_ms, limits.TIMER_SLEEP_MAX_MS / 1_000)
        before = left


@asynccontextmanager
async def embedded(*, url: str = MEMORY_URL, start_ms: int = MANUAL_START_MS) -> AsyncGenerator[Embedded]:
    """Open a store with a clock of its own and close it again: `async with embedded() as ff:`.

    No timer fires by itself: `ff.advance(minutes=5)` moves the clock and does what falls due on the way.
    """
    clock = ManualClock(start_ms)
    backend = await backends.connect(url, clock=clock)
    following_up = asyncio.create_task(_follow_up(backend))
    try:
        yield Embedded(backend, clock)
    finally:
        following_up.cancel()
        await asyncio.wait((following_up,))
        await backend.close()
