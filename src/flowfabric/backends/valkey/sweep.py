"""The safety net: hints that a failover forgot, an older version lost or somebody deleted are put back from the
indexes.

One process at a time does it for all, chosen by a lock that runs out by itself; a process's first sweep does not wait
for the lock of one that may be gone. Each time it does what `watch` does every second, and looks where there is
eligible work; where there is, the hints of so many routes as fit into one round are compared with it, the next ones in
the next round, and all of them at once when the hints have never been swept or are gone, or a server was replaced.
What must stay true: in the steady state a sweep only reads, and an idle store is asked for little. Where a server is
away the others are swept.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from typing import Final

from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.hints import Hints
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.valkey.watch import Watch
from flowfabric.chance import CHANCE
from flowfabric.contract import limits
from flowfabric.contract.errors import Unavailable

READS_PER_ROUND: Final = 10_240
"""Heads of eligible indexes that one round compares."""
KEYS_AT_ONCE: Final = 500
"""Keys of one command, and offers of one call."""
LOCK_MS: Final = limits.SAFETY_SWEEP_MS - 1_000
"""How long a sweep keeps others from sweeping."""
SOON_S: Final = 0.5
SOON_TRIES: Final = 20
_NEVER: Final = float("inf")


class Sweep:
    """Compares hints with indexes and puts back what is missing."""

    def __init__(self, store: Store, hints: Hints, watch: Watch) -> None:
        self._store = store
        self._calls: Calls = store.calls
        self._hints = hints
        self._watch = watch
        self._token = secrets.token_hex(8)
        self._has_swept = False
        self.repaired = 0
        """How many hints this process has put back."""

    async def run(self) -> int:
        """Sweep, unless another process has done so recently; return 0: nothing is left for a next step."""
        won, swept = await self._calls.read(
            None, [("SET", keys.SWEEPER, self._token, "NX", "PX", LOCK_MS), ("GET", keys.SWEPT)]
        )
        if won is not None or (not self._has_swept and await self._take_over()):
            await self.sweep(first=int(swept) if swept is not None else None)
        self._has_swept = True
        return 0

    async def after_change(self) -> None:
        """Sweep soon after a server was replaced or restarted: hints it had not kept are gone. One process does it."""
        for _ in range(SOON_TRIES):
            await asyncio.sleep(SOON_S * CHANCE.uniform(0.5, 1.0))
            try:
                if await self._take_over():
                    await self.sweep()
            except Unavailable:
                continue
            return

    async def _take_over(self) -> bool:
        """Take the lock from whoever has it, unless that one has only just begun to sweep."""
        (left_ms,) = await self._calls.read(None, [("PTTL", keys.SWEEPER)])
        if left_ms > LOCK_MS - 1_000 * SOON_S:
            return False
        await self._calls.read(None, [("SET", keys.SWEEPER, self._token, "PX", LOCK_MS)])
        return True

    async def sweep(self, *, first: int | None = None) -> None:
        """Compare timers, and the routes from the `first` on that fit into a round; None: all routes."""
        self.repaired += await self._watch.look()
        rids = sorted(route.rid for route in self._store.catalog.all_routes())
        busy = await self._busy(rids)
        start = first if first is not None and first < len(rids) else 0
        count = len(rids) if first is None else max(1, READS_PER_ROUND // max(len(busy), 1))
        for rid in rids[start : start + count] if busy else ():
            await self._sweep_route(rid, busy)
        after = start + count if busy else 0
        await self._calls.read(None, [("SET", keys.SWEPT, str(after if after < len(rids) else 0))])

    def _reachable(self) -> list[Partition]:
        client = self._store.client
        return [partition for partition in self._store.partitions.all if not client.is_away(partition.slot)]

    async def _busy(self, rids: Sequence[str]) -> list[Partition]:
        """Return the partitions that have eligible work."""
        partitions = self._reachable()
        found = [0] * len(partitions)
        for start in range(0, len(rids), KEYS_AT_ONCE):
            chunk = rids[start : start + KEYS_AT_ONCE]
            counts = await scatter(
                self._calls,
                [
                    (partition, ("EXISTS", *(partition.eligible(rid) for rid in chunk)))
                    for partition in partitions
                ],
            )
            found = [before + count for before, count in zip(found, counts, strict=True)]
        return [partition for partition, count in zip(partitions, found, strict=True) if count]

    async def _sweep_route(self, rid: str, partitions: Sequence[Partition]) -> None:
        """Put back hints of a route that are missing or too bad."""
        heads = await self._heads(partitions, [partition.eligible(rid) for partition in partitions])
        if not heads:
            return
        known, held = await self._calls.read(
            None, [("ZRANGE", keys.hints(rid), "0", "-1", "WITHSCORES"), ("ZRANGE", keys.HELD, "0", "-1")]
        )
        prefix = f"{rid} ".encode()
        taken = {int(name.split()[1]) for name in held if name.startswith(prefix)}
        hinted = {int(name): score for name, score in known}
        lost = [
            (rid, number, score, 1)
            for number, score in heads
            if number not in taken and hinted.get(number, _NEVER) > score
        ]
        for start in range(0, len(lost), KEYS_AT_ONCE):
            await self._hints.offer(lost[start : start + KEYS_AT_ONCE])
        self.repaired += len(lost)

    async def _heads(self, partitions: Sequence[Partition], names: Sequence[str]) -> list[tuple[int, int]]:
        """Read the best score of an index in each partition that has any."""
        replies = await scatter(
            self._calls,
            [
                (partition, ("ZRANGE", name, "0", "0", "WITHSCORES"))
                for partition, name in zip(partitions, names, strict=True)
            ],
        )
        return [
            (partition.number, int(entries[0][1]))
            for partition, entries in zip(partitions, replies, strict=True)
            if entries
        ]
