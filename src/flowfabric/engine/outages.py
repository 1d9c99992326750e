"""Noticing outages: times in which no holder of a lease could renew it, because nothing that serves it was there.

The store was away, in part or as a whole, or refused or held up writes; its clock jumped forward; this process stood
still; or no server ran. Holders that lived through it get time to come back before others take over, counted from the
store's first answer.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final

from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, DueBatch
from flowfabric.contract.errors import FlowFabricError
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.engine")

STOOD_STILL_MS: Final = 2_000
"""How late timers are noticed when this process stood still."""
LATE_MS: Final = 50
CATCH_UP_S: Final = 1.0
"""After the first look, a late one or a slow write, leases expire so much later: each may follow a long standstill."""
HELD_UP_MS: Final = 1_000
"""A write that takes longer shows an outage."""
LOOK_AHEAD_MS: Final = 4_000
"""An idle engine also looks so long before a timer. After an outage that is over by then, holders renew in time."""
JUMP_MS: Final = 5_000
"""A store's clock that gains more between two looks has jumped. Drifting machines make smaller steps all the time."""


class Outages:
    """Knows when the latest outage ended, on the store's clock, as long as that matters."""

    def __init__(self, *, is_under_way: bool, has_own_clock: bool = False) -> None:
        self._has_own_clock = has_own_clock
        self._lead_ms = math.inf
        """The most by which the store's clock was ahead of this process's monotonic one, at the latest look."""
        self._is_under_way = is_under_way
        self._looked_at_s = 0.0
        self._looked_at_ms = 0
        self._probing = asyncio.Lock()
        self._probes = 0
        self._late_at_ms = -math.inf
        self._next_due_at_ms: int | None = None
        self.ended_at_ms: int | None = None

    def begin(self) -> None:
        """Note that the store does not do what it is asked."""
        self._is_under_way = True

    def note_batch(self, batch: DueBatch, began_s: float = 0.0, ended_s: float = 0.0) -> None:
        """Note a look at the timers, with its start and end by a monotonic clock."""
        has_jumped = self._has_own_clock and batch.now_ms - ended_s * 1_000 - self._lead_ms > JUMP_MS
        self._lead_ms = batch.now_ms - began_s * 1_000
        late_ms = self._find_lateness_ms(batch)
        if late_ms > LATE_MS or not self._looked_at_ms:
            self._late_at_ms = batch.now_ms
        if self._is_under_way or has_jumped or late_ms > STOOD_STILL_MS:
            self.ended_at_ms = batch.now_ms
            if batch.due:
                _LOG.info("holders_may_come_back", for_s=limits.COMING_BACK_MS / 1_000)
        elif self.ended_at_ms is not None and batch.now_ms - self.ended_at_ms >= limits.COMING_BACK_MS:
            self.ended_at_ms = None
        self._is_under_way = batch.is_partial
        self._looked_at_s, self._looked_at_ms = time.time(), batch.now_ms
        self._next_due_at_ms = batch.next_due_at_ms

    @property
    def next_look_at_ms(self) -> int | None:
        """When to look at the timers again. An engine that slept until a lease's end would miss an outage before it."""
        due_at_ms = self._next_due_at_ms
        if due_at_ms is None or not self._has_own_clock or due_at_ms - LOOK_AHEAD_MS <= self._looked_at_ms:
            return due_at_ms
        return due_at_ms - LOOK_AHEAD_MS

    async def wait_for_holders(self, backend: Backend, due_at_ms: int) -> None:
        """Return when an overdue lease may expire: renewals that waited for this process or the store come first."""
        began_s, was_late = time.time(), self._looked_at_ms - self._late_at_ms < CATCH_UP_S * 1_000
        await self._wait_for_writes(backend)
        if self.ended_at_ms is not None and self.ended_at_ms >= due_at_ms:
            return  # the lease gets more time, and soon: a process that has just started knows of no outage
        if self._has_own_clock and (was_late or (time.time() - began_s) * 1_000 > LATE_MS):
            await asyncio.sleep(CATCH_UP_S)

    async def _wait_for_writes(self, backend: Backend) -> None:
        """Return once the store has taken a write. Reads go on behind a lock or a stalled disk, and renewals do not."""
        began_s, began_ms, probes = time.time(), self._looked_at_ms, self._probes
        async with self._probing:
            if self._probes > probes:
                return
            try:
                await backend.timers.probe()
            except FlowFabricError:
                self.begin()
                raise
            now_ms = await backend.now_ms() if (time.time() - began_s) * 1_000 > HELD_UP_MS else began_ms
            if self._is_under_way or now_ms - began_ms > HELD_UP_MS:
                self.ended_at_ms = max(now_ms, self._looked_at_ms)
            self._probes += 1

    def _find_lateness_ms(self, batch: DueBatch) -> float:
        """Return how late this look is, apart from a test's move of the store's clock."""
        if self._next_due_at_ms is None:
            return 0
        elapsed_ms = (time.time() - self._looked_at_s) * 1_000
        return min(elapsed_ms, batch.now_ms - self._next_due_at_ms)
