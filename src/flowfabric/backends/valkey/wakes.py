"""Notifications of changes that other processes make to runs and timers.

The channel of an execution is subscribed to while a call waits for it. Everything here only wakes; `wakeups` decides
which calls look, and they find out. How claims are woken is in `claim_bells` and `claim_anywhere`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from flowfabric.backends import waiting
from flowfabric.backends.lost_leases import LostLease, decode
from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.valkey.wire import Subscriber
from flowfabric.backends.wakeups import Wakeups, deliver
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.deadlines import shield

T = TypeVar("T")


class Wakes:
    """Wakes this process's waiters for runs and timers. `start` it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._wakeups = store.wakeups
        self._watched: Final[dict[str, _Watch]] = {}

    async def start(self) -> None:
        """Subscribe to what concerns timers and workers."""
        await self._store.client.subscriber().add(keys.DUE_CHANNEL.encode(), keys.GLOBAL_SLOT, self._on_due)

        await self._store.client.subscriber().add(keys.LOST_CHANNEL.encode(), keys.GLOBAL_SLOT, self._on_lost)

    async def tell_lost(self, lost: LostLease) -> None:
        """Tell a worker that it has lost a lease: all processes hear of it."""
        message = ("SPUBLISH", keys.LOST_CHANNEL, lost.encode())
        await self._store.client.execute(keys.GLOBAL_SLOT, [message], repeatable=True)

    def _on_lost(self, message: bytes) -> None:
        if (lost := decode(message)) is not None:
            deliver(self._wakeups.lost_leases.hear(lost))

    def _on_due(self, message: bytes) -> None:
        """Wake timers; without a message some may have been missed."""
        deliver(self._wakeups.wake_timers(int(message) if message else 0))

    async def wait_for(
        self,
        look: Callable[[], Awaitable[T]],
        is_enough: Callable[[T], bool],
        *,
        execution_id: ExecutionId,
        wait_ms: int,
    ) -> T:
        """Look until what is seen of an execution is enough, or `wait_ms` are over; return what was seen last."""
        seen = await look()
        if wait_ms <= 0 or is_enough(seen):
            return seen
        return await self.hear_of(look, is_enough, execution_id=execution_id, wait_ms=wait_ms)

    async def hear_of(
        self,
        look: Callable[[], Awaitable[T]],
        is_enough: Callable[[T], bool],
        *,
        execution_id: ExecutionId,
        wait_ms: int,
    ) -> T:
        """Do the same for a caller that has just looked: subscribe first."""
        async with self._watch(execution_id):
            return await waiting.wait_for(
                look, is_enough, wakeups=self._wakeups, execution_id=execution_id, wait_ms=wait_ms
            )

    @asynccontextmanager
    async def _watch(self, execution_id: ExecutionId) -> AsyncGenerator[None]:
        """Have this process's watchers of an execution woken whenever it changes, wherever that happens."""
        uuid = execution_uuid(execution_id)
        watch = self._watched.get(uuid)
        if watch is None:
            partition = self._store.partitions.of(execution_id)
            watch = self._watched[uuid] = _Watch(
                self._store.client.subscriber(), partition, uuid, self._wakeups
            )
        watch.count += 1
        try:
            await watch.begin()
            yield
        finally:
            watch.count -= 1
            if watch.count == 0:
                del self._watched[uuid]
                await watch.end()


class _Watch:
    """The subscription that all watchers of one execution in this process share."""

    def __init__(self, subscriber: Subscriber, partition: Partition, uuid: str, wakeups: Wakeups) -> None:
        self.count = 0
        self._subscriber = subscriber
        self._channel = partition.channel(uuid).encode()
        self._uuid = uuid
        self._wakeups = wakeups
        self._adding = asyncio.create_task(subscriber.add(self._channel, partition.slot, self._on_change))

    async def begin(self) -> None:
        """Return when every change from now on is heard of.

        Should the store not confirm that, the waiter looks every few seconds, and learns then that the store is away.
        """
        with contextlib.suppress(Unavailable):
            await shield(self._adding)

    async def end(self) -> None:
        """Stop listening."""
        # At once: a caller that is cancelled twice does not come back from waiting.
        self._subscriber.remove(self._channel, self._on_change)
        self._adding.cancel()
        await asyncio.gather(self._adding, return_exceptions=True)

    def _on_change(self, _: bytes) -> None:
        deliver(self._wakeups.wake_watchers((self._uuid,)))
