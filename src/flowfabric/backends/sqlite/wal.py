"""The write-ahead log: copied back between groups, bounded, and started over when it has grown.

SQLite before 3.51.3 (but for 3.50.7 and 3.44.6) can lose what was committed, and damage the file, when one connection
starts the log over just as another one begins to copy it back: what is written next then counts as copied. Only the
holder of the write lock starts the log over. So here one connection holds that lock while another one copies, whatever
the version.

What must stay true: nothing else copies the log of a file that others may have open. Automatic checkpoints are off
on every connection, because they do not take the lock. FULL, RESTART and TRUNCATE are never used, because they copy
without it when they cannot get it. The last connection copies when it is closed, and may: it has locked the whole file.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from time import monotonic, sleep
from typing import Final

from flowfabric.backends import assets
from flowfabric.backends.sqlite import opening
from flowfabric.backends.sqlite.opening import Target
from flowfabric.contract.errors import Unavailable

_SQL: Final = assets.load_statements(opening.PACKAGE, "sql/wal.sql")

CHANGES_MAX: Final = 6_000
"""Row changes after which the log is copied back."""
GROWTH_BYTES_MAX: Final = 6 * 1024 * 1024
"""Growth of the log's file after which it is copied back."""
KEEP_BYTES: Final = 6 * 1024 * 1024
"""The size of the log's file after it is started over."""
REFUSE_BYTES: Final = 256 * 1024 * 1024
PATIENCE_S: Final = 0.25
"""How long commits wait at most for readers to end, so that a log that has grown can be started over."""
PATIENCE_LARGE_S: Final = 1.0
"""The same once the log is twice as large as what is left of it."""
PATIENCE_SHARE: Final = 0.05
"""The part of the time that waits in vain may take, for readers that stay."""
_RETRY_S: Final = 0.25
_LOOK_S: Final = 0.001
_READ_S: Final = 0.005
"""Most reads end within this time."""

Locked = Callable[[], AbstractContextManager[sqlite3.Connection]]
"""Holds the store's write lock, in a transaction of the connection that it gives."""


class Log:
    """The writer's view of the write-ahead log, and the connection that checkpoints it."""

    def __init__(self, target: Target, *, refuse_bytes: int = REFUSE_BYTES) -> None:
        self._target = target
        self._path = target.wal_path
        self._refuse_bytes = refuse_bytes
        self._keep_bytes = min(KEEP_BYTES, refuse_bytes // 2)
        self._copier: sqlite3.Connection | None = None
        self._changes = 0
        self._is_copied = False
        """Whether everything was copied the last time; what was there before us may not be."""
        self._bytes = 0
        self._bytes_at_copy = 0
        self._retry_at = 0.0
        self._patient_at = 0.0

    @property
    def is_tidy(self) -> bool:
        """Say whether there is nothing left to copy."""
        return self._path is None or (self._is_copied and self._changes == 0)

    def wrote(self, changes: int) -> None:
        """Note row changes that were committed."""
        self._changes += changes

    def is_due(self, *, idle: bool) -> bool:
        """Say whether it is time to copy the log back."""
        if self.is_tidy or (self._changes == 0 and not idle):
            return False
        self._bytes = self.file_bytes()
        return (
            idle
            or self._changes >= CHANGES_MAX
            or self._bytes - self._bytes_at_copy > min(GROWTH_BYTES_MAX, self._keep_bytes)
            or (self._bytes > self._keep_bytes and monotonic() > self._retry_at)
        )

    def copy_back(self, locked: Locked) -> None:
        """Copy the log back into the file, as far as readers let go of it; start it over when it has grown."""
        is_large = self._bytes > self._keep_bytes
        self._changes = 0
        self._is_copied = False
        self._retry_at = monotonic() + _RETRY_S
        with locked():
            self._is_copied = self._copy()
            waited_s = self._wait_for_readers() if is_large else 0.0
        if is_large and self._is_copied:
            self._start_over(locked, waited_s)
        self._bytes_at_copy = self._bytes = self.file_bytes()

    def close(self) -> None:
        """Let go of the file. The connection that writes is closed after this one."""
        if self._copier is not None:
            self._copier.close()
            self._copier = None

    def file_bytes(self) -> int:
        """Return the size of the log's file."""
        try:
            return self._path.stat().st_size if self._path is not None else 0
        except OSError:
            return 0

    def refuse_growth(self) -> None:
        """Refuse to take more work in while a reader keeps the log from being started over."""
        if self._bytes <= self._refuse_bytes or self._path is None:
            return
        self._bytes = self.file_bytes()
        if self._bytes <= self._refuse_bytes:
            return
        self._changes = max(self._changes, 1)
        raise Unavailable(
            f"the store's log has grown to {self._bytes >> 20} MiB, because {_reader(self._path)} keeps reading an "
            "old state: end that read; new work is taken again right after",
            log_bytes=self._bytes,
        )

    def _copy(self) -> bool:
        """Copy what no reader holds back, while the write lock is held; return whether that was everything."""
        if self._copier is None:
            self._copier = opening.connect_writer(self._target)
        _, frames, copied = self._copier.execute(_SQL["checkpoint"]).fetchone()
        return frames == copied

    def _wait_for_readers(self) -> float:
        """Copy what readers let go of while nobody can commit; return how long they were waited for."""
        waited_s = 0.0
        if monotonic() < self._patient_at:
            return waited_s
        patience_s = PATIENCE_S if self._bytes <= 2 * self._keep_bytes else PATIENCE_LARGE_S
        while not self._is_copied and waited_s < patience_s:
            since = monotonic()
            sleep(_LOOK_S)
            waited_s += monotonic() - since
            self._is_copied = self._copy()
        self._patient_at = monotonic() + (waited_s if self._is_copied else waited_s / PATIENCE_SHARE)
        return waited_s

    def _start_over(self, locked: Locked, waited_s: float) -> None:
        """Write something when nobody reads the log: SQLite then begins at its front and cuts off its end."""
        with locked() as connection:
            # Who began to read before everything was copied still needs the log, and nobody who begins now does.
            sleep(_READ_S + 2 * waited_s)
            connection.execute(f"PRAGMA journal_size_limit = {self._keep_bytes:d}")
            connection.execute(_SQL["touch"])


def _reader(wal: Path) -> str:
    """Name who holds read locks on the log's index, where the system tells (Linux)."""
    anonymous = "a long-running reader"
    if not sys.platform.startswith("linux"):
        return anonymous
    index = wal.with_name(wal.name.removesuffix("-wal") + "-shm")
    try:
        status = index.stat()
        locks = Path("/proc/locks").read_text(encoding="ascii", errors="replace")
    except OSError:
        return anonymous
    place = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    pids: set[int] = set()
    for line in locks.splitlines():
        fields = line.split()
        if place in fields and "READ" in fields:
            pid = fields[fields.index("READ") + 1]
            if pid.isdigit() and int(pid) != os.getpid():
                pids.add(int(pid))
    if not pids:
        return anonymous
    return "process " + ", ".join(f"{pid} ({_name(pid)})" for pid in sorted(pids)[:3])


def _name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return "?"
