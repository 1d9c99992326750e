"""One open store: its connections, its library, its layout, and the state that all operations share.

Opening looks at every primary before anything is written, agrees with other processes on what the store is, loads the
library and the catalog, and listens. Closing wakes all waiters, ends background tasks, and drops the
connections last.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

from flowfabric.backends.background import CLOSED, Background
from flowfabric.backends.clock import Clock, ManualClock
from flowfabric.backends.upgraded import tell_upgraded
from flowfabric.backends.valkey import keys, library, opening, server_check, upgrading
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.catalog import Catalog
from flowfabric.backends.valkey.durability import confirmation
from flowfabric.backends.valkey.keys import Partitions
from flowfabric.backends.valkey.library_loading import Loader, Registration
from flowfabric.backends.valkey.opening import ServerState, Target
from flowfabric.backends.valkey.server_check import Layout
from flowfabric.backends.valkey.wire import Client, connect
from flowfabric.backends.wakeups import Wakeups, deliver
from flowfabric.contract import limits
from flowfabric.contract.errors import Corrupt, Misuse, Unavailable
from flowfabric.contract.ids import PartitionCounts
from flowfabric.deadlines import clean_up
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.backends.valkey")


class Store:
    """The state that the operations of all concepts share. Made by `open_store`; close it."""

    def __init__(
        self,
        target: Target,
        client: Client,
        found: ServerState,
        layout: Layout,
        clock: ManualClock | None,
        retention_ms: int,
    ) -> None:
        self.target: Final = target
        self.url: Final = target.address.public_url
        self.client: Final = client
        self.found = found
        self._asked = target.durability
        self.layout = layout
        self.clock: Final = clock
        """Set in tests only: otherwise the servers' clock counts."""
        self.retention_ms: Final = retention_ms
        self.partitions: Final = Partitions(layout.flow)
        self.wakeups: Final = Wakeups()
        self.library: Final = library.assemble(manual_clock=clock is not None, is_cluster=client.is_cluster)
        self.loader: Final = Loader(client, self.library)
        self.calls: Final = Calls(
            client,
            self.library,
            clock=clock,
            load=self.loader.load,
            confirm=confirmation if found.promise.waits else None,
        )
        self.registration: Final = Registration(self.calls, self.library)
        self.catalog: Final = Catalog(self.calls, layout.store_id)
        self._background: Final = Background()
        self.spawn: Final = self._background.spawn

    async def start(self) -> None:
        """Load the library and the catalog, and keep both as they should be."""
        with contextlib.suppress(Unavailable):
            # A full server takes no note of it; this is said again every minute.
            await self.registration.register()
        await self.loader.load()
        if self.layout.upgrading_since_ms is not None:
            self.layout = await upgrading.complete(self.calls, self.partitions, self.layout, self.url)
        self.client.on_topology_change(lambda: self.spawn(self._settle()) and None)
        await self.client.subscriber().add(
            keys.CATALOG_CHANNEL.encode(), keys.GLOBAL_SLOT, self._on_catalog_message
        )
        await self.catalog.load()
        self.spawn(self.catalog.keep_fresh())
        self.spawn(self.registration.keep_registered())

    async def close(self, *, first: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Wake all waiters, end background tasks, drop the connections; `first` runs while they are still there."""
        deliver(self.wakeups.wake_all(closed=CLOSED))
        await self._background.close(first)
        await self.client.close()
        await self.catalog.close()
        await self.loader.close()

    def _on_catalog_message(self, message: bytes) -> None:
        if message:
            self.catalog.hear(message)
        else:
            # The connection was lost, and messages with it. The server may be another one.
            self.spawn(self._read_catalog())

    async def _read_catalog(self) -> None:
        try:
            await self.catalog.load()
        except Unavailable:
            # Still not reachable: the catalog looks again every few seconds.
            return

    async def _settle(self) -> None:
        """Put right what a server may lack that was restarted, promoted or joined."""
        try:
            await self.loader.load()
            self.found = await opening.inspect(self.client, self._asked)
            await opening.agree(self.client, self.layout.partitions, self.layout.created_at_ms)
            await self.registration.register()
            await self.catalog.load()
        except Unavailable:
            # It is gone again, or not ready: the next call that needs the library loads it.
            return
        except (Misuse, Corrupt) as error:
            # This process goes on, because stopping would help nobody; somebody has to put the server right.
            _LOG.error("store_unfit", store=self.url, error=error.message)


async def open_store(
    url: str | Target,
    *,
    clock: Clock | None = None,
    partitions: PartitionCounts | None = None,
    retention_ms: int | None = None,
) -> Store:
    """Open a store, made on first use. A clock other than a test's does not count: the servers' does.

    Raises: Misuse (no Valkey that can keep executions, other partition counts, a newer layout, an older one that others
        have open, a wrong password), Corrupt, Unavailable.
    """
    target = opening.parse(url) if isinstance(url, str) else url
    client = await connect(target.address)
    try:
        found = await opening.inspect(client, target.durability)
        manual = clock if isinstance(clock, ManualClock) else None
        now_ms = manual.now_ms() if manual is not None else await opening.read_time(client)
        layout = await opening.agree(client, partitions, now_ms)
        was, began = layout.layout, time.monotonic()
        is_older = was < server_check.LAYOUT or layout.upgrading_since_ms is not None
        if is_older:
            layout = await upgrading.begin(client, target.address.public_url, layout, now_ms)
        store = Store(
            target,
            client,
            found,
            layout,
            manual,
            retention_ms if retention_ms is not None else limits.RETENTION_DEFAULT_MS,
        )
    except BaseException:
        await clean_up(client.close())
        raise
    try:
        await store.start()
    except BaseException:
        await clean_up(store.close())
        raise
    if is_older:
        tell_upgraded(store.url, was, server_check.LAYOUT, began)
    return store
