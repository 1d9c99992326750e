"""Timers in Valkey: the due entries, the next instant, and housekeeping in bounded steps.

Each partition has one index of its earliest timers; the hints say which partitions to look at. A partition with
something due is taken, so that several engines share the work; it is given back with its next instant once nothing in
it is due, or after less than a second by itself. A process that runs timers also keeps watch for all.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from flowfabric.backends import reply
from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.hints import Hints
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.record import MutableFields, unpack
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.valkey.sweep import Sweep
from flowfabric.backends.valkey.watch import Watch
from flowfabric.backends.waiting import wait_until_due
from flowfabric.contract.backend import Due, DueBatch, DueKind
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.ids import ExecutionId, Namespace, WorkerInstance
from flowfabric.deadlines import within

PARTITIONS_AT_ONCE: Final = 64
"""Partitions taken by one look."""
AWAY_MS: Final = 1_000
"""How long a partition whose server does not answer is left alone."""
CLOSE_WITHIN_S: Final = 1.0


class ValkeyTimers:
    """The due-time index."""

    def __init__(self, store: Store, hints: Hints, finish_lanes: Callable[[], Awaitable[None]]) -> None:
        self._store = store
        self._calls = store.calls
        self._wakeups = store.wakeups
        self._hints = hints
        self._watch = Watch(store, hints, finish_lanes)
        self._sweep = Sweep(store, hints, self._watch)
        self._is_watching = False
        self._held: dict[int, int | None] = {}
        """Partitions that were taken, with their next instant once nothing in them is due."""
        self._busy: set[int] = set()
        """Taken partitions in which something was due at the latest look."""
        self._is_partial = False
        """Some partitions did not answer at the latest look."""
        self._reading: Final = asyncio.Lock()
        self._ahead_ms = 0.0
        """The store's time minus this process's monotonic one."""

    async def read_due(self, limit: int) -> DueBatch:
        """Read the due entries, earliest first: at most `limit` entries, and none twice."""
        async with self._reading:
            self._wakeups.earliest_due_ms = None
            self._is_partial = False
            await self._hints.wait_written()
            # The entries of the latest look may have been served: read their partitions again first.
            again = sorted(self._busy)
            self._busy.clear()
            found = await self._read_partitions(again, int(self._now_ms()), limit)
            room = 0 if len(found) >= limit else PARTITIONS_AT_ONCE
            now_ms, next_ms, workers, taken = await self._take(room, limit)
            # A new timer makes a hint of a partition that was read just now.
            unread = [number for number in taken if number not in self._busy]
            found += await self._read_partitions(unread, now_ms, limit)
            if self._held:
                # Nothing in these is due: their next instants are hints again.
                _, next_ms, _, _ = await self._take(0, 0)
        found += workers
        found.sort(key=lambda due: due.due_at_ms)
        return DueBatch(
            now_ms=now_ms,
            due=tuple(found[:limit]),
            next_due_at_ms=next_ms,
            is_partial=self._is_partial,
        )

    async def wait_change(self, until_ms: int | None, timeout_s: float) -> None:
        """Wait until the store's clock reaches `until_ms`, something is due earlier than that, or the timeout."""
        await wait_until_due(
            self._wakeups, until_ms, timeout_s, now_ms=self._now_ms, is_manual=self._store.clock is not None
        )

    async def probe(self) -> None:
        """Do nothing: each look at the timers is a write, on a cluster to the primary of the global keys."""

    async def sweep(self) -> int:
        """Put back hints that were lost, and begin to keep watch; one process at a time does either for all."""
        if not self._is_watching and self._store.clock is None:
            self._is_watching = True
            self._store.spawn(self._watch.keep())
        return await self._sweep.run()

    async def server_changed(self) -> None:
        """Put back, soon, the hints that a replaced or restarted server has lost."""
        await self._sweep.after_change()

    async def close(self) -> None:
        """Give back the partitions that this process has taken."""
        now_ms = int(self._now_ms())
        self._held.update((number, now_ms) for number in self._busy)
        self._busy.clear()
        if self._held:
            with contextlib.suppress(Unavailable, TimeoutError):
                async with within(CLOSE_WITHIN_S):
                    await self._take(0, 0)

    def _now_ms(self) -> float:
        """Return the store's time as far as this process can tell without asking."""
        if self._store.clock is not None:
            return self._store.clock.now_ms()
        return time.monotonic() * 1_000 + self._ahead_ms

    async def _take(self, most: int, limit: int) -> tuple[int, int | None, list[Due], list[int]]:
        """Give partitions back, keep those with something due, and take others."""
        given: list[int | str] = []
        held, self._held = self._held, {}
        for number, at_ms in held.items():
            given += (number, "" if at_ms is None else at_ms)
        for number in self._busy:
            given += (number, "keep")
        now_ms, next_ms, count, *rest = await self._calls.call(
            None,
            "hints_take_due",
            (keys.DUE_HINTS, keys.DUE_HELD, keys.WORKER_DUE),
            most=most,
            workers=limit,
            given=given,
        )
        self._ahead_ms = now_ms - time.monotonic() * 1_000
        workers = [
            _worker_due(member, int(float(instant)))
            for member, instant in zip(rest[:count:2], rest[1:count:2], strict=True)
        ]
        return now_ms, next_ms, workers, [int(number) for number in rest[count:]]

    async def _read_partitions(self, numbers: list[int], now_ms: int, limit: int) -> list[Due]:
        """Read the due entries of some partitions; a server that is away holds up no other.

        Raises: Unavailable, when none that was asked has answered.
        """
        partitions = [self._store.partitions.all[number] for number in numbers]
        there = [each for each in partitions if not self._store.client.is_away(each.slot)]
        outcomes = await asyncio.gather(
            *(self._read_partition(partition, now_ms, limit) for partition in there), return_exceptions=True
        )
        found: list[Due] = []
        answered = {partition.number for partition in there}
        failure: Unavailable | None = None
        for partition, outcome in zip(there, outcomes, strict=True):
            if isinstance(outcome, Unavailable):
                answered.discard(partition.number)
                failure = outcome
            elif isinstance(outcome, BaseException):
                raise outcome
            else:
                found += outcome
        if failure is not None and not answered:
            raise failure
        away = [number for number in numbers if number not in answered]
        self._held.update((number, now_ms + AWAY_MS) for number in away)
        self._is_partial = self._is_partial or bool(away)
        return found

    async def _read_partition(self, partition: Partition, now_ms: int, limit: int) -> list[Due]:
        """Read the due entries of a partition, and note its next instant."""
        found: list[Due] = []
        seen: set[str] = set()
        count, next_ms = limit + 1, None
        while not found and next_ms is None:
            (entries,) = await self._calls.read(
                partition, [("ZRANGE", partition.due, "0", count - 1, "WITHSCORES")]
            )
            next_ms = next((int(score) for _, score in entries if score > now_ms), None)
            uuids = [
                name for uuid, score in entries if score <= now_ms and (name := uuid.decode()) not in seen
            ]
            found = await self._read_records(partition, uuids, now_ms)
            if len(entries) < count:
                break
            # Wrong entries, which only fsck can put right, hide nothing that follows. What was served by others
            # meanwhile has gone, so it is counted from the first again.
            seen.update(uuids)
            count += len(seen)
        if found:
            self._busy.add(partition.number)
        else:
            self._held[partition.number] = next_ms
        return found

    async def _read_records(self, partition: Partition, uuids: list[str], now_ms: int) -> list[Due]:
        """Read the due timers of some runs of a partition."""
        if not uuids:
            return []
        records = await self._calls.read(
            partition, [("HGET", partition.execution(uuid), "v") for uuid in uuids]
        )
        dues = (
            _due(partition.tag, uuid, record, now_ms) for uuid, record in zip(uuids, records, strict=True)
        )
        return [due for due in dues if due is not None]


def _due(tag: str, uuid: str, record: Any, now_ms: int) -> Due | None:
    """Return a run's due timer; None when it has just changed, or its index entry is wrong and left to fsck."""
    if record is None:
        return None
    packed = unpack(record, MutableFields)
    if packed.due_kind is None or packed.due_at_ms is None or packed.due_at_ms > now_ms:
        return None
    return Due(
        kind=DueKind(packed.due_kind),
        due_at_ms=packed.due_at_ms,
        execution_id=ExecutionId(f"{tag}{uuid}"),
    )


def _worker_due(member: bytes, due_at_ms: int) -> Due:
    namespace, _, instance = reply.text(member).partition(" ")
    return Due(
        kind=DueKind.WORKER_LIVENESS,
        due_at_ms=due_at_ms,
        namespace=Namespace(namespace),
        worker_instance=WorkerInstance(instance),
    )
