"""Summary frames on their way into a store that cannot merge documents itself.

The adapter merges upon the stream as it last saw it; the store takes what came out only while the stream is still
there. What must stay true: what is wrong with a patch is told to the store, which says it only if no other refusal
comes first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.reply import Again
from flowfabric.contract import limits
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.states import FrameMode
from flowfabric.contract.stream import FrameInput, FramesAppended, StreamAppend, StreamRecord
from flowfabric.contract.summary import PatchError, decode_patch, merge_patch

MERGES_MAX: Final = 8
"""How often a summary is merged again when the stream moved on meanwhile."""


class Merge(msgspec.Struct, frozen=True, kw_only=True):
    """The sum of summary frames, upon the stream as it was at `seen`."""

    seen: int
    version: int
    document: bytes | None = None
    """None: none of the frames that are new changes it, or there is a fault."""
    fault: str | None = None
    """Code of the refusal, unless another one comes first."""
    message: str = ""


def merge_frames(stream: StreamRecord, frames: Sequence[FrameInput]) -> Merge:
    """Apply the patches among the frames that are new to a stream's document.

    A gap is for the store to refuse: there is nothing to merge then.
    """
    fresh = frames[max(stream.last_sequence + 1 - frames[0].sequence, 0) :]
    base = Merge(seen=stream.last_sequence, version=stream.version)
    document: Any = None
    try:
        for frame in fresh:
            if frame.mode is not FrameMode.SUMMARY:
                continue
            patch = decode_patch(frame.payload.data)
            if document is None:
                document = msgspec.json.decode(stream.document)
            document = merge_patch(document, patch)
    except PatchError as error:
        return msgspec.structs.replace(base, fault="invalid_input", message=f"summary patch: {error}")
    if document is None:
        return base
    encoded = msgspec.json.encode(document)
    if len(encoded) > limits.SUMMARY_BYTES_MAX:
        return msgspec.structs.replace(base, fault="summary_too_large")
    return msgspec.structs.replace(base, document=encoded)


def summary_versions(merge: Merge | None, frames: Sequence[FrameInput]) -> list[int | None]:
    """Return the version that each frame makes: None for all but the summary frames that are new."""
    if merge is None:
        return [None] * len(frames)
    found: list[int | None] = []
    version = merge.version
    for frame in frames:
        if frame.mode is FrameMode.SUMMARY and frame.sequence > merge.seen:
            version += 1
            found.append(version)
        else:
            found.append(None)
    return found


async def append_merged(
    command: StreamAppend,
    load_stream: Callable[[ExecutionId, int], Awaitable[StreamRecord | None]],
    append: Callable[[StreamAppend, Merge | None], Awaitable[FramesAppended]],
) -> FramesAppended:
    """Append frames with what their summary patches add up to.

    Raises: as the store's functions, Unavailable.
    """
    command.check()
    if FrameMode.SUMMARY not in {frame.mode for frame in command.frames}:
        return await append(command, None)
    for _ in range(MERGES_MAX):
        stream = await load_stream(command.execution_id, command.attempt_index)
        try:
            return await append(command, merge_frames(stream or StreamRecord(), command.frames))
        except Again:
            # Somebody else with this fence has appended meanwhile.
            continue
    raise Unavailable("this attempt's summary is being written from elsewhere too: try again")
