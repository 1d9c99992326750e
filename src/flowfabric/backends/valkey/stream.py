"""Streams in Valkey: appending frames in one call, and reading them within an attempt or over a whole run.

The lease holder is the only writer of its attempt's stream. Summary patches are merged here and stored by the same
call under the condition that the stream is where the merge began; what comes in between is merged again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from flowfabric.backends.frame_pages import Range
from flowfabric.backends.summaries import Merge, append_merged, summary_versions
from flowfabric.backends.valkey.calling import Calls
from flowfabric.backends.valkey.frames import header_of, keys_of, read_attempt, read_run
from flowfabric.backends.valkey.keys import Partitions
from flowfabric.backends.valkey.record import stream_of
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.contract.states import FrameMode
from flowfabric.contract.stream import FrameInput, FramePage, FramesAppended, StreamAppend, StreamRecord

_MODES: Final = {FrameMode.DURABLE: "d", FrameMode.SUMMARY: "s"}


class ValkeyStreams:
    """Appends to streams, and what reads load of them."""

    def __init__(self, calls: Calls, partitions: Partitions) -> None:
        self._calls = calls
        self._partitions = partitions

    async def append(self, command: StreamAppend) -> FramesAppended:
        """Append frames to the live attempt's stream."""
        return await append_merged(command, self.load_stream, self._append)

    # Reading ------------------------------------------------------------------------------------------------------

    async def load_page(self, execution_id: ExecutionId, attempt_index: int | None, span: Range) -> FramePage:
        """Load a page of an attempt's frames, or of those of the whole run."""
        partition = self._partitions.of(execution_id)
        if attempt_index is None:
            return await read_run(self._calls, partition, execution_id, span)
        return await read_attempt(self._calls, partition, execution_id, attempt_index, span)

    async def load_stream(self, execution_id: ExecutionId, attempt_index: int) -> StreamRecord | None:
        """Load how far a stream goes, with its summary; None when nothing was ever appended."""
        partition = self._partitions.of(execution_id)
        names = ("v", f"s{attempt_index}", f"y{attempt_index}")
        _, stream, document = await self._calls.fields_of(partition, execution_id, *names)
        return stream_of(stream, document)

    # Appending ----------------------------------------------------------------------------------------------------

    async def _append(self, command: StreamAppend, merge: Merge | None) -> FramesAppended:
        partition = self._partitions.of(command.execution_id)
        uuid = execution_uuid(command.execution_id)
        fence, frames = command.fence, command.frames
        assert fence is not None, "an append without a fence is refused before"
        keys = keys_of(partition, uuid, command.attempt_index)
        modes = {frame.mode for frame in frames}
        found = await self._calls.call(
            partition,
            "stream_append",
            [
                partition.execution(uuid),
                partition.due,
                *(key for mode, key in keys.items() if mode in modes),
            ],
            attempt_index=command.attempt_index,
            lease_id=fence.lease_id,
            lease_epoch=fence.lease_epoch,
            attempt_id=fence.attempt_id,
            lane=fence.lane,
            route=fence.route,
            first=frames[0].sequence,
            seen=merge.seen if merge is not None else None,
            document=merge.document if merge is not None else None,
            fault=merge.fault if merge is not None else None,
            fault_message=merge.message if merge is not None else "",
            frames=_encode_frames(frames, merge),
        )
        last_ms, last_seq, last_sequence, frame_count, duplicates, version = found
        return FramesAppended(
            last_frame_id=f"{last_ms}-{last_seq}",
            last_sequence=last_sequence,
            frame_count=frame_count,
            duplicates=duplicates,
            summary_version=version or None,
        )


def _encode_frames(frames: Sequence[FrameInput], merge: Merge | None) -> list[bytes | str]:
    """Return mode, header and payload of each frame in turn. Versions count on from the stream that was merged upon."""
    written: list[bytes | str] = []
    for frame, summary_version in zip(frames, summary_versions(merge, frames), strict=True):
        mode = _MODES.get(frame.mode) or f"b{frame.ttl_ms}"
        written += (mode, header_of(frame, summary_version), frame.payload.data)
    return written
