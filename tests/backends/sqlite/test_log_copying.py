"""Copying the log back while others use the file: SQLite before 3.51.3 may damage it when they write in between."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from flowfabric.backends.sqlite import opening, wal
from tests.backends.sqlite.store import claim, complete, create, create_many, opened
from tests.backends.sqlite.window import call_in_window

MIB = 1024 * 1024
COPY = "PRAGMA wal_checkpoint(PASSIVE)"


async def test_nobody_writes_while_the_log_is_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another process that has the worst timing is kept waiting, and nothing is lost."""
    path = tmp_path / "store.db"
    connect, moments = opening.connect_writer, list[str]()
    write = "UPDATE store SET event_id = event_id + 1"

    with closing(sqlite3.connect(path, isolation_level=None, timeout=0, check_same_thread=False)) as other:

        def interfere(moment: str, *statements: str) -> None:
            moments.append(moment)
            with suppress(sqlite3.OperationalError):
                for statement in statements:
                    other.execute(statement).fetchone()

        def connect_watched(target: opening.Target) -> sqlite3.Connection:
            connection = connect(target)
            # Once everything is copied, the next write starts the log over.
            connection.set_trace_callback(
                lambda statement: interfere("before", write, COPY) if "wal_checkpoint" in statement else None
            )
            call_in_window(connection, lambda: interfere("within", write))
            return connection

        monkeypatch.setattr(opening, "connect_writer", connect_watched)
        monkeypatch.setattr(wal, "CHANGES_MAX", 400)
        async with opened(path) as store:
            for count in (100, 100, 1_000):
                await create_many(store, count, b'"' + b"x" * 1_000 + b'"')
            await create(store)
    assert "within" in moments
    async with opened(path) as store:
        report = await store.maintenance.fsck()
        assert (report.executions, report.findings) == (1_201, ())
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


async def test_no_connection_copies_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever is done with a store, no connection has automatic checkpoints, and none runs one that writes."""
    said: dict[sqlite3.Connection, list[str]] = {}
    connect = sqlite3.connect

    def listen(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*arguments, **options)
        if "immutable" not in str(arguments[0]):
            connection.set_trace_callback(said.setdefault(connection, []).append)
        return connection

    monkeypatch.setattr(sqlite3, "connect", listen)
    monkeypatch.setattr(wal, "CHANGES_MAX", 10)
    async with opened(tmp_path / "store.db") as store, opened(tmp_path / "store.db") as other:
        await create_many(store, 100)
        for lease in await claim(other, max_tasks=20):
            await complete(other, lease)
        await store.maintenance.fsck(repair=True)
        await store.maintenance.backup(tmp_path / "copy.db")
    statements = [statement for each in said.values() for statement in each]
    assert {statement for statement in statements if "wal_checkpoint" in statement} == {COPY}
    assert all(each[0] == "PRAGMA wal_autocheckpoint = 0" for each in said.values())


async def test_readers_that_take_turns_do_not_keep_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Although somebody reads at every instant, a log that has grown is started over and cut off."""
    path = tmp_path / "store.db"
    log = path.with_name("store.db-wal")
    async with opened(path, log_bytes_max=8 * MIB) as store:
        await create(store)
        readers = [sqlite3.connect(path, isolation_level=None, check_same_thread=False) for _ in range(3)]

        def read(reader: sqlite3.Connection) -> None:
            reader.execute("BEGIN")
            reader.execute("SELECT count(*) FROM store").fetchone()

        def pass_time(_: float) -> None:
            """One read after the other ends, and begins anew before the next one does."""
            for reader in readers:
                reader.execute("COMMIT")
                read(reader)

        for reader in readers:
            read(reader)
        monkeypatch.setattr(wal, "sleep", pass_time)
        monkeypatch.setattr(wal, "PATIENCE_SHARE", float("inf"))
        largest = 0
        for _ in range(30):
            await create_many(store, 16, b'"' + b"x" * 64_000 + b'"')
            largest = max(largest, log.stat().st_size)
    # The writer's thread uses them until the store is closed, and closing a connection in use crashes Python.
    for reader in readers:
        reader.close()
    # A batch of a mebibyte may still be taken when the log is nearly full.
    assert largest < 10 * MIB < path.stat().st_size
