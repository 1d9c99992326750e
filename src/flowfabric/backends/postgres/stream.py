"""Streams in Postgres: appending frames, and reading them within an attempt or over a whole run.

The lease holder is the only writer of its attempt's stream. Appends that come at the same time share a statement, each
with its own outcome. Summary patches are merged here and stored by the append under the condition that the stream is
where the merge began; otherwise they are merged again.

A page is read by one statement, so from one snapshot. Frames become visible in the order of their ids: an append gives
out ids while it holds the execution's row, so later ids are larger, also when transactions overlap. A reader that goes
on after its last id therefore misses nothing. The stream's end and its removals are seen at the same instant as its
frames, so nothing follows a last page.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Any, Final

import msgspec

from flowfabric.backends.columns import NamedRow, attempt_of
from flowfabric.backends.frame_pages import FAR, PAGE_BYTES_MAX, Pages, Position, Range, frame_of
from flowfabric.backends.postgres.batching import Batch
from flowfabric.backends.postgres.driver import Record
from flowfabric.backends.postgres.record import place_of
from flowfabric.backends.postgres.store import Store
from flowfabric.backends.summaries import Merge, append_merged, summary_versions
from flowfabric.backends.vectors import VECTORS
from flowfabric.contract import limits
from flowfabric.contract.attempt import AttemptRecord
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import LifecyclePhase, StreamClosedReason
from flowfabric.contract.stream import Frame, FramePage, FramesAppended, StreamAppend, StreamRecord

_INDEX_MAX: Final = limits.COUNT_MAX + 1
_FRAME_COLUMNS: Final = 11

APPEND: Final = Batch(
    function="stream_append",
    types=(
        "integer",  # partition
        "uuid",  # id
        "integer",  # attempt index
        "uuid",  # lease id
        "bigint",  # lease epoch
        "uuid",  # attempt id
        "text",  # lane
        "text",  # route
        "bigint",  # first sequence
        "integer",  # how many frames
        "bigint",  # seen
        "bytea",  # document
        "text",  # fault
        "text",  # its message
        # Of each frame:
        "text",  # mode
        "bigint",  # ttl
        "text",  # frame type
        "text",  # content type
        "text",  # correlation id
        "bigint",  # summary version
        "bytea",  # payload
    ),
    columns=("last_ms", "last_seq", "last_sequence", "frame_count", "duplicates", "version"),
    is_heavy=True,
    spread=7,
)


class PostgresStreams:
    """Appends to streams, and loads them for reads."""

    def __init__(self, store: Store) -> None:
        self._calls = store.calls
        self._sql = store.sql("sql/queries/stream.sql")

    async def append(self, command: StreamAppend) -> FramesAppended:
        """Append frames to the live attempt's stream."""
        return await append_merged(command, self.load_stream, self._append)

    # Reading ------------------------------------------------------------------------------------------------------

    async def load_page(self, execution_id: ExecutionId, attempt_index: int | None, span: Range) -> FramePage:
        """Load a page of an attempt's frames, or of those of the whole run."""
        bounds = *_clamp(span.after), *_clamp(span.until), span.limit, span.lossless, PAGE_BYTES_MAX
        (found,) = await self._calls.rows_of(execution_id, self._sql["look"], *bounds)
        return _page_of_run(found, span) if attempt_index is None else _page_of_attempt(found, span)

    async def load_stream(self, execution_id: ExecutionId, attempt_index: int) -> StreamRecord | None:
        """Load how far a stream goes, with its summary; None when nothing was ever appended."""
        (found,) = await self._calls.rows_of(execution_id, self._sql["summary"], attempt_index)
        return stream_of(found)

    # Appending ----------------------------------------------------------------------------------------------------

    async def _append(self, command: StreamAppend, merge: Merge | None) -> FramesAppended:
        partition, uuid = place_of(command.execution_id)
        fence, frames = command.fence, command.frames
        assert fence is not None, "an append without a fence is refused before"
        values: tuple[Any, ...] = (
            partition,
            uuid,
            command.attempt_index,
            fence.lease_id,
            fence.lease_epoch,
            fence.attempt_id,
            fence.lane,
            fence.route,
            frames[0].sequence,
            len(frames),
            merge.seen if merge is not None else None,
            merge.document if merge is not None else None,
            merge.fault if merge is not None else None,
            merge.message if merge is not None else None,
            [frame.mode.value for frame in frames],
            [frame.ttl_ms for frame in frames],
            [frame.frame_type for frame in frames],
            [frame.payload.content_type for frame in frames],
            [frame.correlation_id for frame in frames],
            summary_versions(merge, frames),
            [frame.payload.data for frame in frames],
        )
        found = await self._calls.hot(APPEND, values, uuid)
        return FramesAppended(
            last_frame_id=f"{found['last_ms']}-{found['last_seq']}",
            last_sequence=found["last_sequence"],
            frame_count=found["frame_count"],
            duplicates=found["duplicates"],
            summary_version=found["version"] or None,
        )


def _page_of_attempt(found: Record, span: Range) -> FramePage:
    """Make a page of an attempt's stream."""
    pages = Pages(span)
    attempt, stream = next(_attempts(found), (None, None))
    if attempt is not None and stream is not None:
        pages.take(attempt.attempt_index, stream, _frames(found))
    return pages.of_attempt(_ended_at_ms(found), attempt)


def _page_of_run(found: Record, span: Range) -> FramePage:
    """Make a page over all attempts of an execution, oldest attempt first."""
    pages = Pages(span)
    frames = {index: list(some) for index, some in groupby(_frames(found), lambda frame: frame.attempt_index)}
    for attempt, stream in _attempts(found):
        if pages.is_full:
            break
        pages.mark(attempt)
        if stream is not None and not pages.is_full:
            index = attempt.attempt_index
            pages.take(index, stream, frames.get(index, ())[: pages.select_frames(index).limit])
    return pages.of_run(_ended_at_ms(found), _reason(found["stream_closed_reason"]))


def stream_of(found: NamedRow) -> StreamRecord | None:
    """Build the record of a stream; None: nothing was ever appended."""
    if found["version"] is None:
        return None
    fields = {name: found[name] for name in StreamRecord.__struct_fields__ if name != "document"}
    return StreamRecord(**fields, document=msgspec.Raw(found["document"] or b"{}"))


def _clamp(position: Position) -> Position:
    """Keep a position within the range of its columns."""
    attempt, ms, seq = position
    return min(attempt, _INDEX_MAX), min(ms, FAR), min(seq, FAR)


def _ended_at_ms(found: NamedRow) -> int | None:
    vector: int = found["vector"]
    ended = VECTORS[vector].lifecycle_phase is LifecyclePhase.TERMINAL
    return found["completed_at_ms"] if ended else None


def _reason(word: str | None) -> StreamClosedReason | None:
    return StreamClosedReason(word) if word is not None else None


def _attempts(found: NamedRow) -> Iterator[tuple[AttemptRecord, StreamRecord | None]]:
    """Yield each attempt with the place up to which its frames are gone; None: nothing was ever appended."""
    for row in msgspec.json.decode(found["attempts"] or "[]"):
        ms, seq = row["trimmed_ms"], row["trimmed_seq"]
        yield attempt_of(row, None), StreamRecord(trimmed_ms=ms, trimmed_seq=seq) if ms is not None else None


def _frames(found: Record) -> list[Frame]:
    columns = found[-_FRAME_COLUMNS:]
    return [frame_of(*each) for each in zip(*columns, strict=True)] if columns[0] else []
