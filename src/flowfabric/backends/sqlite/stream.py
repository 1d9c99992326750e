"""Streams in SQLite: appending frames, and reading them within an attempt or over a whole run."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from flowfabric.backends import assets
from flowfabric.backends.frame_pages import Pages, Range, ended_at_ms, frame_of, latest_reason
from flowfabric.backends.sqlite import rows
from flowfabric.backends.sqlite.apply import apply, store_stream
from flowfabric.backends.sqlite.readers import Readers
from flowfabric.backends.sqlite.rows import Row, Snapshot
from flowfabric.backends.sqlite.writer import Transaction, Writer
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.contract.states import FrameMode
from flowfabric.contract.stream import FramePage, FramesAppended, StreamAppend, StreamRecord
from flowfabric.rules import stream as rules
from flowfabric.rules.decision import Decision

_SQL: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/stream.sql")


class SqliteStreams:
    """Appends to streams, and loads them for reads."""

    def __init__(self, writer: Writer, readers: Readers) -> None:
        self._writer = writer
        self._readers = readers

    async def append(self, command: StreamAppend) -> FramesAppended:
        """Append frames to the live attempt's stream."""
        command.check()
        return await self._writer.write(lambda transaction: _append(transaction, command))

    async def load_page(self, execution_id: ExecutionId, attempt_index: int | None, span: Range) -> FramePage:
        """Load a page of an attempt's frames, or of those of the whole run."""

        def look(snapshot: Snapshot) -> FramePage:
            row = rows.load(snapshot, execution_id)
            if attempt_index is None:
                return _read_run(snapshot, row, span)
            return _read_attempt(snapshot, row, attempt_index, span)

        return await self._readers.read(look)

    async def load_stream(self, execution_id: ExecutionId, attempt_index: int) -> StreamRecord | None:
        """Load how far a stream goes, with its summary; None when nothing was ever appended."""
        return await self._readers.read(
            lambda snapshot: rows.load_stream(snapshot, rows.load(snapshot, execution_id).seq, attempt_index)
        )


def _append(transaction: Transaction, command: StreamAppend) -> FramesAppended:
    row = rows.load(transaction, command.execution_id)
    stream = rows.load_stream(transaction, row.seq, command.attempt_index)
    decision = rules.append(row.loaded, stream, command, transaction.now_ms)
    if decision.refusal is not None:
        raise decision.refusal
    if decision.stream is not None:
        for new in decision.frames:
            frame = new.frame
            transaction.execute(
                _SQL["insert_frame"],
                (
                    row.seq,
                    command.attempt_index,
                    new.ms,
                    new.seq,
                    frame.sequence,
                    frame.mode.value,
                    frame.frame_type,
                    frame.payload.content_type,
                    frame.correlation_id,
                    frame.ttl_ms,
                    new.summary_version,
                    frame.payload.data,
                ),
            )
        kept = _trim(transaction, row, command.attempt_index, decision.stream, decision.trim)
        store_stream(transaction, row.seq, command.attempt_index, kept)
        transaction.news.changed.add(execution_uuid(command.execution_id))
    if decision.record is not None:
        apply(transaction, row, Decision(record=decision.record))
    assert decision.reply is not None, "an accepted append is answered"
    return decision.reply


def _trim(
    transaction: Transaction,
    row: Row,
    attempt_index: int,
    stream: StreamRecord,
    trim: tuple[tuple[FrameMode, int], ...],
) -> StreamRecord:
    """Remove the oldest frames of a mode, and note the newest lasting one that went."""
    trimmed = (stream.trimmed_ms, stream.trimmed_seq)
    for mode, count in trim:
        statement = _SQL["oldest" if mode is FrameMode.DURABLE else "oldest_few"]
        oldest = transaction.all(statement, (row.seq, attempt_index, mode.value, count))
        for ms, seq in oldest:
            transaction.execute(_SQL["delete_frame"], (row.seq, attempt_index, ms, seq))
        if oldest and mode is not FrameMode.BEST_EFFORT:
            trimmed = max(trimmed, oldest[-1])
    return replace(stream, trimmed_ms=trimmed[0], trimmed_seq=trimmed[1])


def _read_attempt(snapshot: Snapshot, row: Row, attempt_index: int, span: Range) -> FramePage:
    """Read one page of an attempt's stream."""
    pages = Pages(span)
    _read(snapshot, row, attempt_index, pages)
    attempt = next(iter(rows.load_attempts(snapshot, row, attempt_index, 1)), None)
    return pages.of_attempt(ended_at_ms(row.loaded.record), attempt)


def _read_run(snapshot: Snapshot, row: Row, span: Range) -> FramePage:
    """Read one page over all attempts of an execution, oldest attempt first."""
    pages = Pages(span)
    for attempt in rows.load_attempts(snapshot, row, span.after[0], span.limit + 1):
        if pages.is_full or attempt.attempt_index > span.until[0]:
            break
        pages.mark(attempt)
        if not pages.is_full:
            _read(snapshot, row, attempt.attempt_index, pages)
    return pages.of_run(ended_at_ms(row.loaded.record), latest_reason(row.loaded.record))


def _read(snapshot: Snapshot, row: Row, attempt_index: int, pages: Pages) -> None:
    """Take frames of one attempt until the page is full."""
    stream = rows.load_stream(snapshot, row.seq, attempt_index)
    if stream is None:
        return
    wanted = pages.select_frames(attempt_index)
    cursor = snapshot.execute(
        _SQL["lossless" if wanted.lossless else "all"],
        (row.seq, attempt_index, *wanted.after, *wanted.until, wanted.limit),
    )
    pages.take(attempt_index, stream, (frame_of(attempt_index, *found) for found in cursor))
    cursor.close()
