"""Locks that keep a store whole when other code of its process reads the store's files, as a search of a folder does.

SQLite's locks belong to the process, and closing any descriptor of a file drops them all. Another process would then
write at the same time, or take itself for the last user and delete the log. These locks belong to their descriptors:

- Pins repeat the two shared locks that show a file to be in use (https://sqlite.org/walformat.html).
- The turn repeats the write lock, among processes of FlowFabric. It is on the log, where SQLite has no locks.

Both are used on Linux only: without pins, the log can become another file.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import struct
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from flowfabric.contract.errors import Unavailable

_F_OFD_SETLK: Final = 37  # Pythons that were built with an old C library lack the name
_PINNED_BYTES: Final = {"": (0x4000_0002, 510), "-shm": (128, 1)}
DELETED: Final = (
    "the store's -wal or -shm file was deleted while it was open, and a change could damage the store: "
    "stop every process that uses it, then start them again"
)


class OpenFile:
    """A store's file in one process. Its descriptors stay open until SQLite has closed the file here."""

    def __init__(self, path: Path, key: tuple[int, int]) -> None:
        self.key: Final = key
        self.pid: Final = os.getpid()
        self.holders = 0
        self._path = os.path.realpath(path)
        self._opened: list[int] = []
        self._pinned: dict[str, int] = {}
        """Descriptors by the ending of the file's name; empty without a writer."""
        self._writers = 0
        self._pinning = threading.Lock()
        self._turn = threading.Lock()
        self._turn_of: object = None

    def pin(self) -> None:
        """Count a writer whose connection is open and in WAL mode."""
        with self._pinning:
            if not self._writers and sys.platform == "linux":
                for ending in (*_PINNED_BYTES, "-wal"):
                    self._opened.append(os.open(self._path + ending, os.O_RDONLY))
                    self._pinned[ending] = self._opened[-1]
                try:
                    self.refuse_deleted()
                    fcntl.flock(self._pinned["-wal"], fcntl.LOCK_UN)
                    self._set_pins(fcntl.F_RDLCK)
                except (OSError, Unavailable):  # this file system has no such locks, or counts no links
                    self._pinned = {}
            self._writers += 1

    def unpin(self) -> None:
        """Call it before the writer's connection closes: the last one removes the log only if it is alone."""
        with self._pinning:
            self._writers -= 1
            if self._pinned and not self._writers:
                with suppress(OSError):
                    self._set_pins(fcntl.F_UNLCK)
                self._pinned = {}

    def _set_pins(self, kind: int) -> None:
        for ending, (start, length) in _PINNED_BYTES.items():
            lock = struct.pack("hhqqi0q", kind, os.SEEK_SET, start, length, 0)
            fcntl.fcntl(self._pinned[ending], _F_OFD_SETLK, lock)

    def take_turn(self, writer: object) -> None:
        """Keep other writers out until `end_turn`. Raises SQLite's own error for a busy file, without waiting."""
        if not self._pinned:
            return
        if self._turn.acquire(blocking=False):
            self._turn_of = writer
            try:
                return fcntl.flock(self._pinned["-wal"], fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self.end_turn(writer)
        busy = sqlite3.OperationalError("database is locked")
        busy.sqlite_errorcode = sqlite3.SQLITE_BUSY
        raise busy

    def end_turn(self, writer: object) -> None:
        """Let others write, if this writer has the turn."""
        if self._turn_of is writer:
            self._turn_of = None
            fcntl.flock(self._pinned["-wal"], fcntl.LOCK_UN)
            self._turn.release()

    def refuse_deleted(self) -> None:
        """The next process would begin a second log or index, and the two would overwrite each other's pages."""
        if self._pinned and not all(os.fstat(self._pinned[each]).st_nlink for each in ("-wal", "-shm")):
            raise Unavailable(DELETED)

    def close(self) -> None:
        """Close the descriptors."""
        self._pinned = {}
        while self._opened:
            os.close(self._opened.pop())
