"""One open store: its connections, its layout, and the state that all operations share.

Closing wakes all waiters, ends background tasks, and drops the connections last.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from functools import cache
from typing import Any, Final

from flowfabric.backends.background import CLOSED, Background
from flowfabric.backends.clock import Clock, ManualClock
from flowfabric.backends.postgres import functions, opening
from flowfabric.backends.postgres.calling import Calls
from flowfabric.backends.postgres.connecting import LentPerTransaction
from flowfabric.backends.postgres.driver import Connection
from flowfabric.backends.postgres.migrate import Layout
from flowfabric.backends.postgres.opening import ServerState, Target
from flowfabric.backends.postgres.pool import Pool
from flowfabric.backends.wakeups import Wakeups, deliver
from flowfabric.contract.ids import PartitionCounts


class Store:
    """The state that the operations of all concepts share. Made by `open_store`; close it."""

    def __init__(
        self, target: Target, found: ServerState, clock: ManualClock | None, retention_ms: int
    ) -> None:
        self.target: Final = target
        self.url: Final = target.public_url
        self.schema: Final = target.schema
        self.found: Final = found
        self.layout: Final[Layout] = found.layout
        self.clock: Final = clock
        """Set in tests only: otherwise the server's clock counts."""
        self.retention_ms: Final = retention_ms
        self.wakeups: Final = Wakeups()
        self.pool: Final = Pool(target.where, target.pool_size)
        self.calls: Final = Calls(self.pool, target.schema, clock)
        self._background: Final = Background()
        self.spawn: Final = self._background.spawn

    @property
    def partitions(self) -> PartitionCounts:
        """The partition counts."""
        return self.layout.partitions

    def sql(self, path: str) -> Mapping[str, str]:
        """Return the named statements of a file of this package, for this store's schema: `sql/queries/lane.sql`."""
        return _statements(path, self.schema)

    async def open_direct(self, *, application: str) -> Connection | None:
        """Open a connection outside of the pool to the server itself; None when only a proxy can be reached.

        The caller closes it. Raises: Misuse, Unavailable.
        """
        if self.target.listener is None:
            return None
        try:
            return await opening.connect(self.target.listener, application=application)
        except LentPerTransaction:
            return None

    async def close(self, *, first: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Wake all waiters, end background tasks, drop the connections; `first` runs while they are still there."""
        deliver(self.wakeups.wake_all(closed=CLOSED))
        await self._background.close(first)
        await self.calls.close()
        await self.pool.close()


@cache
def _statements(path: str, schema: str) -> Mapping[str, str]:
    return functions.statements(path, schema)


async def open_store(
    url: str | Target,
    *,
    clock: Clock | None = None,
    partitions: PartitionCounts | None = None,
    retention_ms: int | None = None,
) -> Store:
    """Open a store, made on first use. A clock other than a test's does not count: the server's does.

    Raises: Misuse (no server that can keep executions, other partition counts, a schema that is not up to date),
        Corrupt, Unavailable.
    """
    target = opening.parse(url) if isinstance(url, str) else url
    manual = clock if isinstance(clock, ManualClock) else None
    found, connection = await opening.prepare(target, clock=manual, partitions=partitions)
    store = Store(
        target, found, manual, retention_ms if retention_ms is not None else found.layout.retention_ms
    )
    store.pool.adopt(connection)
    return store
