"""The feed of changes in SQLite: rows in the order of commits, written while somebody reads them."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Awaitable, Iterable
from functools import partial
from typing import Any, Final

from flowfabric.backends import assets
from flowfabric.backends.reading.change import number_of, wait_for_changes
from flowfabric.backends.sqlite import rows
from flowfabric.backends.sqlite.readers import Readers
from flowfabric.backends.sqlite.rows import Snapshot
from flowfabric.backends.sqlite.writer import Transaction, Writer
from flowfabric.backends.waiting import wait_for
from flowfabric.backends.wakeups import Wakeups
from flowfabric.contract import limits
from flowfabric.contract.change import Change, ChangePage, ChangeRead, decode_change
from flowfabric.contract.execution import ExecutionInfo
from flowfabric.contract.ids import execution_partition
from flowfabric.rules import execution as rules

_SQL: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/change.sql")
BELL: Final = "changes"
"""The key on which readers of the feed wait, in place of a run's id."""
LOOKED_AT_MAX: Final = 1_000
RENEWED_EVERY_MS: Final = 60_000
TRIM_STEP: Final = 500


class SqliteChanges:
    """Reads of changes."""

    def __init__(self, writer: Writer, readers: Readers, wakeups: Wakeups) -> None:
        self._writer = writer
        self._readers = readers
        self._wakeups = wakeups
        self._until_ms = 0

    async def read(self, command: ChangeRead) -> ChangePage:
        """Read the changes after a cursor, waiting for one."""
        command.check()
        after = number_of(command.after)
        if (
            after is None
            or self._until_ms - limits.CHANGES_KEPT_MS + RENEWED_EVERY_MS < self._writer.now_ms()
        ):
            self._until_ms, newest = await self._writer.write(_keep_writing)
            if after is None:
                return ChangePage(changes=(), next_cursor=str(newest), trimmed=False)

        def read_page(cursor: str) -> Awaitable[ChangePage]:
            return self._readers.read(partial(_page, command=command, after=int(cursor)))

        waits = partial(wait_for, wakeups=self._wakeups, execution_id=BELL)
        return await wait_for_changes(read_page, waits, str(after), command.wait_ms)


def _keep_writing(transaction: Transaction) -> tuple[int, int]:
    """Have changes written for another while; return how long, and the latest one before now."""
    until_ms = transaction.now_ms + limits.CHANGES_KEPT_MS
    if not is_read(transaction):
        transaction.execute(_SQL["begin_after"], (transaction.event_id,))
    transaction.execute(_SQL["keep_writing"], (until_ms,))
    transaction.catalog.changes_until_ms = until_ms
    return until_ms, transaction.event_id


def begin_anew(connection: sqlite3.Connection) -> None:
    """Number the changes of a restored store beyond all that the lost one gave, so that its readers get `trimmed`."""
    if connection.execute(_SQL["has_feed"]).fetchone()[0]:
        connection.execute(_SQL["begin_anew"], [time.time_ns() // 1_000] * 2)


def is_read(transaction: Transaction) -> bool:
    """Say whether changes are written at all."""
    until_ms = transaction.catalog.changes_until_ms
    if until_ms is None:
        until_ms = transaction.catalog.changes_until_ms = transaction.first(_SQL["until"])[0]
    return until_ms > transaction.now_ms


def note(transaction: Transaction, execution_id: str, changes: Iterable[str]) -> None:
    """Write changes of an execution, as `changes_of` says them, if anybody reads them."""
    if not is_read(transaction):
        return
    partition = execution_partition(execution_id)
    for said in changes:
        place = (transaction.next_event_id(), transaction.now_ms)
        transaction.execute(_SQL["insert"], (*place, rows.pack_uuid(execution_id), partition, said))
        transaction.news.changed.add(BELL)


def _page(snapshot: Snapshot, command: ChangeRead, after: int) -> ChangePage:
    """Read one page."""
    first, newest = snapshot.first(_SQL["bounds"])
    trimmed = not first <= after <= newest  # a later cursor is one of another store
    after = first if trimmed else after
    found = snapshot.all(_SQL["page"], (after, LOOKED_AT_MAX))
    changes: list[Change] = []
    seen: dict[bytes, ExecutionInfo | None] = {}
    for number, at_ms, uuid, partition, said, definition, record in found:
        after = number
        if uuid not in seen:
            seen[uuid] = _info(definition, record)
        change = decode_change(said, at_ms, rows.unpack_id(partition, uuid), seen[uuid])
        if command.wants(change):
            changes.append(change)
            if len(changes) == command.limit:
                break
    return ChangePage(changes=tuple(changes), next_cursor=str(after), trimmed=trimmed)


def _info(definition: Any, record: Any) -> ExecutionInfo | None:
    return rules.info(rows.loaded_from(definition, record)) if record is not None else None


def trim(transaction: Transaction) -> int:
    """Remove the oldest changes beyond those that are kept, or all when nobody reads them any more."""
    kept = limits.CHANGES_KEPT if is_read(transaction) else 0
    found = transaction.first(_SQL["oldest_kept"], (kept,))
    if found is None:
        return 0
    transaction.execute(_SQL["begin_after"], (found[0],))
    return transaction.execute(_SQL["trim"], (found[0], TRIM_STEP)).rowcount
