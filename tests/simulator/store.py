"""The store of a simulation: the SQLite backend on one database in memory, which all servers share, and its faults.

Each server has a backend of its own, as with a file. A transaction is one callback, so they never overlap, and each
takes a moment, so operations of several transactions interleave.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from flowfabric.backends.clock import SystemClock
from flowfabric.backends.shared_ledger import SharedLedger
from flowfabric.backends.sqlite import backend as sqlite_backend, opening
from flowfabric.backends.sqlite.ledger import SqliteLedger
from flowfabric.backends.sqlite.wal import REFUSE_BYTES
from flowfabric.backends.sqlite.writer import Writer
from flowfabric.contract.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from tests.simulator.commits import WatchedLedger
from tests.simulator.history import History
from tests.simulator.loop import EPOCH_S, PROCESS, Loop, Process, now
from tests.simulator.losses import note_losses
from tests.simulator.records import Records

RETENTION_MS = 600_000
LATENCY_S = 0.000_5
TARGET = opening.parse_url("sqlite:///:memory:")


class Store:
    """The database, and the faults that are in effect."""

    def __init__(self, seed: str, *, is_shared: bool, retention_ms: int) -> None:
        self.retention_ms = retention_ms
        self.connection, self._header = opening.open_writer(TARGET, None, int(EPOCH_S * 1_000))
        self.random = random.Random(f"{seed}/store")
        self.version = 0
        """Counts commits and failovers."""
        self.committed = asyncio.Event()
        self.peers: list[tuple[Process, Any]] = []
        self.is_away = False
        self.locked_until = 0.0
        """Writes wait until then, and reads go on."""
        self.latency_s = LATENCY_S
        self.full = 0.0
        """The share of writes that the disk has no room for."""
        self.refused = 0.0
        """The share of reads and writes that get no connection."""
        self.refusal: type[Exception] = Unavailable
        self.unknown = 0.0
        """The share of commits whose answer is lost."""
        self.lost_wakeups = 0.0
        self.stalled = self.stall_s = 0.0
        """The share of statements and answers that are held back, and for how long at most."""
        self.backdated_at = float("-inf")
        """When a timer was last set to an instant that had passed."""
        self._is_shared = is_shared
        """Servers decide by `Records`, which need the following."""
        self.commits: Counter[int] = Counter()
        self.locks: dict[str, tuple[Records, float]] = {}

    def open(self, *, has_faults: bool = True) -> Any:
        """Return a backend for the current process."""
        sqlite_backend.Writer = partial(_Writer, self, has_faults)
        sqlite_backend.SqliteLedger = partial(self._open_ledger, is_shared=self._is_shared and has_faults)
        backend = sqlite_backend.SqliteBackend(
            TARGET,
            None,
            self.connection,
            SystemClock(),
            self._header.partitions,
            self.retention_ms,
            REFUSE_BYTES,
        )
        if has_faults:
            process = PROCESS.get()
            self.peers.append((process, backend))
            backend.readers._writer = SimpleNamespace(write=backend.writer.read)
            backend.writer._post = _Post(self, process)
            backend._poll = process.start(backend._poll_forever())
        return backend

    def _open_ledger(self, writer: Writer, *, is_shared: bool) -> WatchedLedger:
        if is_shared:
            return WatchedLedger(SharedLedger(Records(self, writer), PROCESS.get().start))
        return WatchedLedger(SqliteLedger(writer))

    async def wait_for_commits(self, count: int) -> None:
        """Return just after so many commits, or after a second without one."""
        with suppress(TimeoutError):
            for _ in range(count):
                self.committed.clear()
                async with asyncio.timeout(1):
                    await self.committed.wait()

    def snapshot(self) -> tuple[sqlite3.Connection, Counter[int]]:
        copy = sqlite3.connect(":memory:")
        self.connection.backup(copy)
        return copy, self.commits.copy()

    def fail_over(self, snapshot: tuple[sqlite3.Connection, Counter[int]]) -> None:
        """Forget all writes since a snapshot."""
        copy, commits = snapshot
        note_losses(self.connection, copy)
        copy.backup(self.connection)
        self.commits = commits.copy()
        self.version += 1


class _Post:
    """Wake-ups between servers."""

    def __init__(self, store: Store, sender: Process) -> None:
        self._store, self._sender = store, sender

    def has_peers(self) -> bool:
        return True

    def send(self, data: bytes) -> None:
        store = self._store
        for process, backend in store.peers:
            is_peer = process is not self._sender and not process.is_dead
            if is_peer and store.random.random() >= store.lost_wakeups:
                Loop.current.after(0.000_2, backend._hear, data, context=process.context())


class _Writer(Writer):
    def __init__(self, store: Store, has_faults: bool, *args: Any) -> None:
        super().__init__(*args)
        self._store, self._has_faults = store, has_faults
        self._jobs: list[Any] = []
        self._own_commits = 0
        self._foreign_commits = -1
        self._changes = 0
        self._transaction: Any = None

    async def write(self, run: Any, **options: Any) -> Any:
        store = self._store
        if self._has_faults and (left_s := store.locked_until - now()) > 0:
            await _wait(min(left_s + store.random.random() / 100, opening.BUSY_PATIENCE_S))
            if now() < store.locked_until:
                raise Unavailable("another program has locked the store")
        return await self.read(run, **options)

    async def read(self, run: Any, **options: Any) -> Any:
        await self._stall()
        reply = await super().write(run, **options)
        if "abandoned" not in options:  # else a cancel from here on would lose the reply
            await self._stall()
        return reply

    async def _stall(self) -> None:
        store = self._store
        if self._has_faults and store.stalled and store.random.random() < store.stalled:
            seconds = store.stall_s * store.random.random()
            History.current.stalls.append((now(), now() + seconds))
            await _wait(seconds)

    def post(self, run: Any) -> None:
        with suppress(ResourceExhausted):  # only the simulated SQLite refuses like that
            super().post(run)

    def _submit(self, job: Any) -> None:
        store = self._store
        if self._has_faults and store.is_away:
            raise Unavailable("the store is away")
        if self._has_faults and store.refused and store.random.random() < store.refused:
            raise store.refusal("all connections to the store are in use")
        if self._has_faults and store.full and store.random.random() < store.full:
            job.run = partial(_without_room, job.run)
        self._jobs.append(job)
        if len(self._jobs) == 1:
            latency_s = store.latency_s * store.random.random() if self._has_faults else 0.0
            Loop.current.after(latency_s, self._commit_queued)

    def _commit_queued(self) -> None:
        jobs, self._jobs = self._jobs, []
        self._changes = self._store.connection.total_changes
        self._group(jobs)

    def _begin(self) -> Any:
        """Notice the commits of others: SQLite's `data_version` does not, since there is one connection."""
        foreign = self._store.version - self._own_commits
        if foreign != self._foreign_commits:
            self._foreign_commits, self._version = foreign, -1
        transaction = self._transaction = super()._begin()
        transaction.foreign_version = foreign
        return transaction

    def _answer(self, jobs: list[Any], wakes: list[Any]) -> None:
        store = self._store
        if self._changes != store.connection.total_changes:
            self._changes = store.connection.total_changes
            store.version += 1
            store.committed.set()
            self._own_commits += 1
            last = self._transaction
            if last is not None and (last.news.due_at_ms or last.now_ms) < last.now_ms:
                store.backdated_at = now()
            if self._has_faults and store.unknown and store.random.random() < store.unknown:
                self._catalog.clear()
                for job in jobs:
                    job.reply, job.error = None, OutcomeUnknown("the answer to a commit was lost")
        super()._answer(jobs, wakes)


async def _wait(seconds: float) -> None:
    over = asyncio.Event()  # a sleep would count as a timer of the calling task
    Loop.current.after(seconds, over.set)
    await over.wait()


def _without_room(run: Callable[[Any], Any], transaction: Any) -> Any:
    """Run an operation, and fail as SQLite does on a full disk if it has written anything."""
    before = transaction.connection.total_changes
    try:
        return run(transaction)
    finally:
        if transaction.connection.total_changes != before:
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error
