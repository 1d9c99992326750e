"""Reads of streams: frames between two cursors, the next ones as soon as there are any, and summaries.

What must stay true: reads that would wait for the store are refused beyond a bound; tails that wait for frames do not
count.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from flowfabric.backends.frame_pages import Range, is_enough, range_of_read, range_of_tail
from flowfabric.backends.waiting import WaitFor
from flowfabric.contract import limits
from flowfabric.contract.errors import ResourceExhausted
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.stream import (
    FramePage,
    NoSummary,
    StreamRead,
    StreamReadSummary,
    StreamRecord,
    StreamTail,
    Summary,
)


class Streams(Protocol):
    """A store's reads of streams."""

    async def load_page(self, execution_id: ExecutionId, attempt_index: int | None, span: Range) -> FramePage:
        """Load a page of an attempt's frames, or of those of the whole run."""
        ...

    async def load_stream(self, execution_id: ExecutionId, attempt_index: int) -> StreamRecord | None:
        """Load how far a stream goes, with its summary; None when nothing was ever appended."""
        ...


class StreamReads:
    """Reads of the streams of one store."""

    def __init__(self, streams: Streams, wait_for: WaitFor) -> None:
        self._streams = streams
        self._wait_for = wait_for
        self._reading = 0

    async def read(self, command: StreamRead) -> FramePage:
        """Read frames between two cursors."""
        command.check()
        span = range_of_read(command)
        return await self._read_within_limit(
            lambda: self._streams.load_page(command.execution_id, command.attempt_index, span)
        )

    async def tail(self, command: StreamTail) -> FramePage:
        """Read the frames after a cursor, waiting for one."""
        command.check()
        span = range_of_tail(command)

        def look() -> Awaitable[FramePage]:
            return self._streams.load_page(command.execution_id, command.attempt_index, span)

        first = await self._read_within_limit(look)
        if command.wait_ms == 0 or is_enough(first):
            return first
        return await self._wait_for(
            look, is_enough, execution_id=command.execution_id, wait_ms=command.wait_ms
        )

    async def read_summary(self, command: StreamReadSummary) -> Summary | NoSummary:
        """Read an attempt's summary document."""
        command.check()
        stream = await self._streams.load_stream(command.execution_id, command.attempt_index)
        if stream is None or stream.version == 0:
            return NoSummary()
        return Summary(
            document=stream.document,
            version=stream.version,
            patch_kind="json_merge_patch",
            first_applied_at_ms=stream.first_applied_at_ms,
            last_updated_at_ms=stream.last_updated_at_ms,
        )

    async def _read_within_limit(self, read: Callable[[], Awaitable[FramePage]]) -> FramePage:
        """Refuse more reads at once than the store can serve soon."""
        if self._reading >= limits.STREAM_READS_QUEUED_MAX:
            raise ResourceExhausted("too many stream reads at once: try again shortly", retry_after_ms=25)
        self._reading += 1
        try:
            return await read()
        finally:
            self._reading -= 1
