"""Open a store: what may be opened, how connections are set up, and the schema brought up to date.

A file that is not a FlowFabric store, was written by a newer version, is damaged, or lies on a network file system is
refused before anything is written. What must stay true: this process never closes a handle of its own on a file that
SQLite has open here, because that would drop the locks SQLite holds on it (POSIX locks belong to the process).
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
import time
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from flowfabric.backends import assets, holders, migrations
from flowfabric.backends.migrations import EarlierStore
from flowfabric.backends.sqlite import disk, faults
from flowfabric.backends.sqlite.locks import OpenFile
from flowfabric.backends.sqlite.rows import decode_record
from flowfabric.backends.upgraded import tell_upgraded
from flowfabric.backends.urls import file_name
from flowfabric.chance import CHANCE
from flowfabric.contract.errors import Corrupt, Misuse, Unavailable
from flowfabric.contract.ids import PartitionCounts
from flowfabric.rules.causes import number_of

APPLICATION_ID: Final = 0x466C4661
"""`FlFa`: what the header of a store's file says it is."""
PACKAGE: Final = "flowfabric.backends.sqlite"
MIGRATIONS: Final = migrations.read(PACKAGE, "sql/migrations")
MIGRATED_PER_SECOND: Final = 20_000
BUSY_PATIENCE_S: Final = 5.0
QUICK_CHECK_BYTES_MAX: Final = 16 * 1024 * 1024
"""Up to this size a file is looked through when it is opened, which takes some milliseconds."""

_SQL: Final = assets.load_statements(PACKAGE, "sql/opening.sql")
READ_HEADER: Final = _SQL["read_header"]
BEGIN_READ: Final = _SQL["begin_read"]
END_READ: Final = _SQL["commit"]
JOURNAL_DELETE: Final = _SQL["journal_delete"]
_SETTLED_NS: Final = 100_000_000
"""Within one tick of the file system's clock a file may be written to twice."""
_MAGIC: Final = b"SQLite format 3\x00"
_HEADER_BYTES: Final = 100
_SCHEME: Final = "sqlite:///"
_MEMORY: Final = ":memory:"
_MODE_WAL: Final = "wal"

_open_lock: Final = threading.Lock()
_open_here: Final[dict[tuple[int, int], OpenFile]] = {}


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """Where a store is: a file, or the memory of this process."""

    url: str
    path: Path | None

    @property
    def wal_path(self) -> Path | None:
        """The write-ahead log beside the file."""
        return None if self.path is None else _log_path(self.path)


def _log_path(path: Path) -> Path:
    """SQLite follows a link, and keeps the log beside the file itself."""
    return Path(f"{os.path.realpath(path)}-wal")


def statement(name: str) -> str:
    """Return one of the named statements for setting up connections."""
    return _SQL[name]


def parse_url(url: str) -> Target:
    """Read `sqlite:///relative/or.db`, `sqlite:////absolute.db` or `sqlite:///:memory:`."""
    if not url.startswith(_SCHEME):
        raise Misuse(f"not a SQLite URL: {url!r}; write sqlite:///file.db, sqlite:////absolute/file.db")
    rest = url.removeprefix(_SCHEME)
    if "?" in rest or "#" in rest:
        raise Misuse("a SQLite URL takes no parameters")
    name = file_name(rest)
    if name == _MEMORY:
        return Target(url=url, path=None)
    if not name or name.endswith("/") or "\x00" in name:
        raise Misuse(f"the URL names no file: {url!r}")
    return Target(url=url, path=Path(name).absolute())


def hold(target: Target) -> OpenFile | None:
    """Check that a file may be opened and note that it is open in this process; `release` takes that back.

    Raises: Misuse (not a store, newer version, network file system), Corrupt, Unavailable.
    """
    path = target.path
    if path is None:
        return None
    with _open_lock:
        key = identity(path)
        if key is None or key not in _open_here:
            disk.check_mount(path)
            fresh = _inspect_at_rest(path)
            if fresh:
                _create(path)
            key = identity(path)
        assert key is not None, "the file was just created or looked at"
        file = _open_here[key] = _open_here.get(key) or OpenFile(path, key)
        if file.pid != os.getpid():  # SQLite would take the parent's locks for its own
            raise Misuse(
                f"{path} was open when this process forked, and SQLite cannot keep the two apart: close it before the "
                'fork, or start each process afresh (multiprocessing with "spawn", uWSGI with --lazy-apps, Gunicorn '
                "without --preload)"
            )
        file.holders += 1
        return file


def release(file: OpenFile | None) -> None:
    """Note that a store that `hold` answered for is closed."""
    if file is None:
        return
    with _open_lock:
        file.holders -= 1
        if not file.holders:
            _open_here.pop(file.key).close()


def _close_in_child() -> None:
    """A forked child would keep the turn of a parent that is killed."""
    for file in _open_here.values():
        file.close()


os.register_at_fork(after_in_child=_close_in_child)


def identity(path: Path) -> tuple[int, int] | None:
    """Return what tells a file from any other, wherever it is moved; None when there is none."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise Unavailable(f"cannot look at {path}: {error.strerror}") from error
    return status.st_dev, status.st_ino


def _create(path: Path) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o600, exist_ok=True)
    except OSError as error:
        step = faults.DISK_STEP if error.errno == errno.ENOSPC else faults.RIGHTS_STEP
        raise Unavailable(f"cannot create {path}: {error.strerror}", next=step) from error


def _inspect_at_rest(path: Path) -> bool:
    """Inspect a file; that it is damaged counts only if nobody has written to it meanwhile."""
    deadline = time.monotonic() + BUSY_PATIENCE_S
    while True:
        before = _write_stamp(path)
        try:
            return _inspect(path)
        except Corrupt:
            is_at_rest = _write_stamp(path) == before and time.time_ns() - before[0] >= _SETTLED_NS
            if is_at_rest or time.monotonic() > deadline:
                raise
        time.sleep(_SETTLED_NS / 1e9)


def _write_stamp(path: Path) -> tuple[int, int, int]:
    """Return when a file was last written to, its size and that of its log; zeros for what is not there."""
    try:
        status = path.stat()
    except OSError:
        return 0, 0, 0
    return status.st_mtime_ns, status.st_size, _log_bytes(path)


def _log_bytes(path: Path) -> int:
    try:
        return _log_path(path).stat().st_size
    except FileNotFoundError:
        return 0


def _inspect(path: Path) -> bool:
    """Look at a file's header by hand; return whether the file is empty or missing."""
    try:
        if path.is_dir():
            raise Misuse(f"{path} is a folder; name a file in it")
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
            size = os.fstat(file.fileno()).st_size
    except FileNotFoundError:
        return True
    except OSError as error:
        raise Unavailable(f"cannot read {path}: {error.strerror}") from error
    if size == 0:
        return True
    if not header.startswith(_MAGIC):
        raise Misuse(f"{path} is not a FlowFabric store: it is no SQLite file. Name another file")
    if len(header) < _HEADER_BYTES:
        raise Corrupt(f"{path} is truncated: restore a backup")
    application_id = int.from_bytes(header[68:72], "big")
    version = int.from_bytes(header[60:64], "big")
    if application_id == 0 and _is_begun(header):
        return True
    if application_id != APPLICATION_ID:
        raise Misuse(
            f"{path} is a SQLite file of another application, not a FlowFabric store. Name another file. "
            "For a store that was copied by .dump or .clone, see docs/concepts/operating-sqlite.md"
        )
    if version > len(MIGRATIONS):
        raise migrations.newer(version, len(MIGRATIONS))
    if Path(f"{os.path.realpath(path)}-journal").exists():
        _roll_back(path)
    elif not _log_bytes(path):
        _refuse_damage(path, header, size)
    return False


def _roll_back(path: Path) -> None:
    """Undo the half of a migration that a crash has left. SQLite does it at the first read that may write."""
    # A live migration keeps the file locked, and opening the store reports any other trouble.
    with suppress(sqlite3.Error), closing(sqlite3.connect(path, timeout=0)) as connection:
        connection.execute(_SQL["read_version"])


def _is_begun(header: bytes) -> bool:
    """Say whether a file is as the first write of `_mark` leaves it: one page, no log, incremental vacuum."""
    return header[18] == 1 and header[28:32] == header[64:68] == b"\0\0\0\1"


def _refuse_damage(path: Path, header: bytes, size: int) -> None:
    """Refuse a truncated or damaged file, through a connection that can write nothing, not even beside it."""
    page_bytes = int.from_bytes(header[16:18], "big")
    page_bytes = 65_536 if page_bytes == 1 else page_bytes
    pages = int.from_bytes(header[28:32], "big")
    if header[24:28] == header[92:96] and pages * page_bytes > size:
        raise Corrupt(f"{path} is truncated ({size} of {pages * page_bytes} bytes): restore a backup")
    connection = sqlite3.connect(f"{path.as_uri()}?mode=ro&immutable=1", uri=True, isolation_level=None)
    try:
        statement = _SQL["quick_check"] if size <= QUICK_CHECK_BYTES_MAX else _SQL["read_schema"]
        answer = connection.execute(statement).fetchone()
        if size <= QUICK_CHECK_BYTES_MAX and answer != ("ok",):
            raise Corrupt(f"{path} is damaged ({str(answer[0])[:200]}): restore a backup")
    except sqlite3.Error as error:
        raise Corrupt(f"{path} is damaged ({error}): restore a backup") from error
    finally:
        connection.close()


def look_at_older(target: Target) -> EarlierStore | None:
    """Return what an earlier version made, which opening it would migrate. Nothing is written.

    Raises: as `hold`.
    """
    if target.path is None or not target.path.exists() or not target.path.stat().st_size:
        return None
    held = hold(target)
    try:
        connection = connect(target, read_only=True)
        try:
            version = connection.execute(_SQL["read_version"]).fetchone()[0]
            if not 0 < version < len(MIGRATIONS):
                return None
            (executions,) = connection.execute(_SQL["count_executions"]).fetchone()
            return EarlierStore(
                format=version,
                becomes=len(MIGRATIONS),
                executions=executions,
                per_second=MIGRATED_PER_SECOND,
            )
        finally:
            connection.close()
    except sqlite3.Error as error:
        raise faults.translate(error) from error
    finally:
        release(held)


def connect(target: Target, *, read_only: bool = False) -> sqlite3.Connection:
    """Open one connection to a file that `hold` answered for, or to a new store in memory."""
    if target.path is None:
        connection = sqlite3.connect(
            _MEMORY, isolation_level=None, check_same_thread=False, cached_statements=256
        )
    else:
        connection = sqlite3.connect(
            f"{target.path.as_uri()}?mode={'ro' if read_only else 'rw'}",
            uri=True,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=256,
            timeout=BUSY_PATIENCE_S,
        )
    try:
        for name in ("wal_autocheckpoint", "secure_delete", "temp_store", "trusted_schema"):
            connection.execute(_SQL[name])
        connection.execute(_SQL["cache_reader" if read_only else "cache_writer"])
        if read_only:
            connection.execute(_SQL["query_only"])
    except BaseException:
        connection.close()
        raise
    return connection


def connect_writer(target: Target) -> sqlite3.Connection:
    """Open the connection that writes: write-ahead log, every commit synced to the disk."""
    connection = connect(target)
    try:
        for name in ("synchronous", "fullfsync", "checkpoint_fullfsync"):
            connection.execute(_SQL[name])
        if target.path is not None:
            _write_ahead(connection)
        else:
            _mark(connection)
        connection.execute(_SQL["busy_timeout_none"])
    except BaseException:
        connection.close()
        raise
    return connection


def _mark(connection: sqlite3.Connection) -> None:
    """Mark a new file as a store. That takes two commits, and another process may have made only the first."""
    if connection.execute(_SQL["read_page_count"]).fetchone()[0] <= 1:
        connection.execute(_SQL["auto_vacuum"])
        connection.execute(_SQL["application_id"])


def _write_ahead(connection: sqlite3.Connection) -> None:
    """Switch to the write-ahead log; several processes may be opening a new file at once."""
    deadline = time.monotonic() + BUSY_PATIENCE_S
    while True:
        try:
            _mark(connection)
            mode = connection.execute(_SQL["journal_mode"]).fetchone()[0]
        except sqlite3.OperationalError as error:
            if not faults.is_busy(error) or time.monotonic() > deadline:
                raise
            time.sleep(0.005)
            continue
        if mode != _MODE_WAL:
            raise Misuse(f"this file system cannot hold a write-ahead log (journal mode stays {mode})")
        return


class NotAlone(Exception):
    """The schema has to be changed, and another connection has the file open."""


def open_writer(
    target: Target, partitions: PartitionCounts | None, now_ms: int
) -> tuple[sqlite3.Connection, Header]:
    """Open the connection that writes, bring the schema up to date, and return what the store says of itself.

    Raises: as `prepare`; Misuse when processes of an older version have the store open.
    """
    deadline = time.monotonic() + BUSY_PATIENCE_S
    while True:
        connection = connect_writer(target)
        try:
            if target.path is None and hasattr(connection, "deserialize"):
                _copy_empty_store(connection, partitions or PartitionCounts(), now_ms)
            header = prepare(connection, target.url, partitions, now_ms)
            if not _drop_statistics(connection):
                return connection, header
            connection.close()  # it has loaded them
        except NotAlone:
            connection.close()
            if time.monotonic() > deadline:
                raise _still_open(target) from None
        except BaseException:
            connection.close()
            raise
        # Others may be waiting for the same, each with the file open: sooner or later one is alone.
        time.sleep(CHANCE.random() * 0.1)


def _drop_statistics(connection: sqlite3.Connection) -> bool:
    """Undo another program's ANALYZE. Plans for a store that was small then would read whole tables for good."""
    tables = connection.execute(_SQL["statistics"]).fetchall()
    try:
        for (table,) in tables:
            connection.execute(_SQL["busy_timeout"])
            connection.execute(f"DROP TABLE IF EXISTS {table}")
    except sqlite3.OperationalError:  # the file is busy, full or read-only, and works all the same
        connection.execute(_SQL["busy_timeout_none"])
        return False
    return bool(tables)


def _copy_empty_store(connection: sqlite3.Connection, partitions: PartitionCounts, now_ms: int) -> None:
    """Fill a new database in memory without running the migrations again: each test of a suite opens one."""
    # Through a second connection, because a deserialized database cannot grow past 1 GiB.
    with closing(sqlite3.connect(_MEMORY)) as empty:
        empty.deserialize(_make_empty_store(partitions))
        empty.backup(connection)
    for name in ("date_store", "date_ledger"):
        connection.execute(_SQL[name], {"now_ms": now_ms})


@lru_cache(maxsize=4)
def _make_empty_store(partitions: PartitionCounts) -> bytes:
    with closing(sqlite3.connect(_MEMORY, isolation_level=None)) as connection:
        _mark(connection)
        _migrate(connection, partitions, 0)
        return connection.serialize()


def _still_open(target: Target) -> Misuse:
    """Build the refusal that names the processes which keep a store from being upgraded."""
    found = holders.with_file(target.path) if target.path is not None else []
    named = ", ".join(found) or f"something (`fuser -v {target.path}` names it, as root)"
    return Misuse(
        f"{target.path} was written by an older FlowFabric, and {named} still has it open: stop every "
        "server, worker and `flowfabric dev` that uses it, then start this one again"
    )


class Header(NamedTuple):
    """The settings that were fixed when the store was made."""

    partitions: PartitionCounts
    retention_ms: int
    """The default for finished runs."""


def prepare(
    connection: sqlite3.Connection, url: str, partitions: PartitionCounts | None, now_ms: int
) -> Header:
    """Bring the schema up to date and return what the store says of itself.

    Raises: Misuse when `partitions` differ from the store's, or it was written by a newer version; NotAlone.
    """
    connection.execute(_SQL["busy_timeout"])
    applied = _read_ledger(connection)
    steps = migrations.pending(MIGRATIONS, applied)
    if steps:
        began = time.monotonic()
        if applied:
            _be_alone(connection)
        _migrate(connection, partitions or PartitionCounts(), now_ms)
        if applied:
            _let_others_in(connection)
            tell_upgraded(url, len(applied), len(MIGRATIONS), began)
    row = connection.execute(READ_HEADER).fetchone()
    if row is None:
        raise Corrupt("the store has no header row: restore a backup")
    stored = PartitionCounts(flow=row[0], budget=row[1], quota=row[2])
    migrations.check_partitions(stored, partitions)
    connection.execute(_SQL["busy_timeout_none"])
    return Header(stored, row[3])


def _be_alone(connection: sqlite3.Connection) -> None:
    """Keep everybody else out of the file: only a lone connection can leave the write-ahead log."""
    connection.execute(_SQL["busy_timeout_none"])
    try:
        connection.execute(_SQL["locking_exclusive"])
        connection.execute(_SQL["journal_delete"])
    except sqlite3.OperationalError as error:
        if not faults.is_busy(error):
            raise
        raise NotAlone from error
    finally:
        connection.execute(_SQL["busy_timeout"])


def _let_others_in(connection: sqlite3.Connection) -> None:
    """End what `_be_alone` began: the lock goes with the next read."""
    connection.execute(_SQL["locking_normal"])
    connection.execute(_SQL["read_schema"]).fetchone()
    _write_ahead(connection)


def _read_ledger(connection: sqlite3.Connection) -> dict[int, str]:
    if connection.execute(_SQL["has_ledger"]).fetchone() is None:
        return {}
    return dict(connection.execute(_SQL["read_ledger"]).fetchall())


def _migrate(connection: sqlite3.Connection, partitions: PartitionCounts, now_ms: int) -> None:
    connection.create_function("casefold", 1, str.casefold, deterministic=True)
    connection.create_function("cause_of", 3, cause_of, deterministic=True)
    for step in MIGRATIONS:
        connection.execute(_SQL["begin"])
        try:
            if step.number in _read_ledger(connection):
                connection.execute(_SQL["rollback"])
                continue
            if step.number == 1:
                connection.execute(_SQL["create_ledger"])
            for statement in _statements(step.text):
                connection.execute(statement)
            if step.number == 1:
                connection.execute(
                    _SQL["insert_store"],
                    (now_ms, partitions.flow, partitions.budget, partitions.quota, now_ms),
                )
            connection.execute(_SQL["insert_ledger"], (step.number, step.name, step.checksum, now_ms))
            # The header's version is what a look at the file's first bytes tells; pragmas take no parameters.
            connection.execute(f"PRAGMA user_version = {step.number:d}")
            connection.execute(_SQL["commit"])
        except BaseException:
            if connection.in_transaction:
                connection.execute(_SQL["rollback"])
            raise


def cause_of(namespace: str, kind: str, record: bytes) -> int | None:
    """Return the number of why an execution failed, for a statement that is given its record."""
    failure = decode_record(record).failure
    return number_of(namespace, kind, failure) if failure is not None else None


def _statements(text: str) -> list[str]:
    """Split a script into its statements."""
    found: list[str] = []
    pending = ""
    for line in text.splitlines():
        pending += line + "\n"
        if sqlite3.complete_statement(pending):
            found.append(pending)
            pending = ""
    assert not pending.strip(), "a migration ends with a semicolon"
    return found
