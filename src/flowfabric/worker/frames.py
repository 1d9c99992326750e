"""Writing an attempt's stream: frames are numbered, batched, and appended in order, one append in flight.

A lost reply is answered by sending the same frames with the same sequences again, for as long as the lease may live.
So is a gap that a failover has left, while the lost frames are among the latest.
In buffered mode a caller waits only while too much is queued; in durable mode until its frame is acknowledged. Nothing
is lost silently: an append that is refused fails the next write and the flush that precedes every end of an attempt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final, cast

from flowfabric.contract import limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import (
    FlowFabricError,
    FrameSequenceGap,
    Misuse,
    RetentionLimitExceeded,
    Unavailable,
)
from flowfabric.contract.lease import Lease
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.states import FrameMode
from flowfabric.contract.stream import FrameInput, StreamAppend
from flowfabric.payloads.settings import frame_bytes_max
from flowfabric.worker.branches import start_aside
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.leases import HeldLease
from flowfabric.worker.write_log import REPAIRS_MAX

LINGER_S: Final = 0.01
"""How long a buffered frame may wait for company."""

BATCH_FRAMES_MAX: Final = 256
BATCH_BYTES_MAX: Final = limits.BODY_APPEND_MAX - 4 * 1024
"""Bound of a batch as it looks over HTTP, leaving room for the envelope."""

QUEUE_FRAMES_MAX: Final = 1_024
QUEUE_BYTES_MAX: Final = 1024 * 1024
FRAME_ENVELOPE_BYTES: Final = 320
SENT_BYTES_MAX: Final = 512 * 1024
"""Of acknowledged frames that are kept for a failover."""


def is_durable(lease: Lease) -> bool:
    """Say whether each frame is acknowledged before its writer goes on."""
    policy = lease.policy.stream_policy
    return policy is not None and policy.durability_mode == "durable"


class FrameWriter:
    """Writes the frames of one attempt under one lease. Belongs to one event loop."""

    def __init__(self, stores: Stores, held: HeldLease) -> None:
        lease = held.lease
        self._stores = stores
        self._held = held
        self._last: int = lease.frame_sequence
        self._acked: int = lease.frame_sequence
        self._last_in_step: int = 0
        self._durable: bool = is_durable(lease)
        self._queue: deque[tuple[FrameInput, int]] = deque()
        """Unsent frames, with their sizes."""
        self._queued_bytes: int = 0
        self._sent: deque[tuple[StreamAppend, int]] = deque()
        """The latest appends, with their sizes."""
        self._sent_bytes: int = 0
        self._sender: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._progressed: asyncio.Event = asyncio.Event()
        self._error: FlowFabricError | None = None
        self._closed: bool = False

    @property
    def may_block(self) -> bool:
        """Whether the next write may wait: in durable mode, or with a full queue."""
        has_room = self._queued_bytes < QUEUE_BYTES_MAX - 2 * limits.FRAME_BYTES_MAX
        return self._durable or not has_room or len(self._queue) >= QUEUE_FRAMES_MAX

    async def write(
        self,
        payload: Payload,
        frame_type: str,
        mode: FrameMode,
        ttl_ms: int | None,
        correlation_id: str | None,
    ) -> int:
        """Queue a frame and return its sequence; wait for its acknowledgement in durable mode.

        Raises: the refusal, when this frame is malformed or the stream cannot be written any more.
        """
        self._raise_if_over()
        frame = FrameInput(
            sequence=self._last + 1,
            payload=payload,
            frame_type=frame_type,
            mode=mode,
            ttl_ms=ttl_ms,
            correlation_id=correlation_id,
        )
        frame.check()
        if len(payload.data) > limits.FRAME_BYTES_MAX // 2 and len(payload.data) > frame_bytes_max():
            most = frame_bytes_max()
            raise RetentionLimitExceeded(
                f"with encryption, a frame has at most {most:,} bytes", limit_bytes=most
            )
        self._last = frame.sequence
        if is_in_step():
            self._last_in_step = frame.sequence
        self._queue.append((frame, size := _wire_bytes(frame)))
        self._queued_bytes += size
        if self._durable:
            self._start_sending()
            await self._wait_acked(frame.sequence)
        elif len(self._queue) >= BATCH_FRAMES_MAX or self._queued_bytes >= BATCH_BYTES_MAX // 2:
            self._start_sending()
            while len(self._queue) > QUEUE_FRAMES_MAX or self._queued_bytes > QUEUE_BYTES_MAX:
                await self._wait_progress()
        elif self._sender is None and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._end_lingering)
        return frame.sequence

    async def flush(self) -> None:
        """Wait until every frame written so far is acknowledged."""
        if self._acked < self._last:
            await self._wait_acked(self._last)
        if self._error is not None:
            raise self._error

    async def flush_steps(self) -> None:
        """Wait for the frames of steps: no later attempt writes those of a stored step again.

        A refusal does not keep a result from being stored. The next write raises it, or the end of the attempt.
        """
        with suppress(FlowFabricError):
            await self._wait_acked(self._last_in_step)

    async def close(self, *, flush: bool = True) -> None:
        """End the stream's use: acknowledge everything, or with `flush` off drop what is queued."""
        try:
            if flush:
                await self.flush()
        finally:
            self._closed = True
            self._sent.clear()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if self._sender is not None:
                sender, self._sender = self._sender, None
                sender.cancel()
                await asyncio.wait((sender,))

    def _raise_if_over(self) -> None:
        if self._closed:
            raise Misuse("this attempt has ended: its stream takes no more frames")
        if self._error is not None:
            raise self._error

    def _end_lingering(self) -> None:
        """A flush leaves the timer to the next frames: a new one for each would cost more."""
        self._timer = None
        if self._queue:
            self._start_sending()

    def _start_sending(self) -> None:
        if self._sender is None and not self._closed:
            self._sender = start_aside(asyncio.get_running_loop(), self._send_all())

    async def _wait_acked(self, sequence: int) -> None:
        while self._acked < sequence and self._error is None:
            await self._wait_progress()
        if self._acked < sequence and self._error is not None:
            raise self._error

    async def _wait_progress(self) -> None:
        self._raise_if_over()
        self._progressed.clear()
        self._start_sending()
        await self._progressed.wait()

    async def _send_all(self) -> None:
        try:
            while self._queue and self._error is None:
                batch, size = self._take_batch()
                await self._append(batch)
                self._sent.append((batch, size))
                self._sent_bytes += size
                while self._sent and self._sent_bytes > SENT_BYTES_MAX:
                    self._sent_bytes -= self._sent.popleft()[1]
                self._acked = batch.frames[-1].sequence
                self._progressed.set()
        except FlowFabricError as error:
            self._fail(error)
        except Exception as error:  # frames that were taken from the queue must not be lost without a word
            self._fail(Unavailable(f"the stream cannot be written: {type(error).__name__}: {error}"))
        finally:
            self._sender = None
            self._progressed.set()

    async def _append(self, batch: StreamAppend) -> None:
        """Append frames, after the earlier ones that the store has lost."""
        lost: list[StreamAppend] = []
        for left in reversed(range(REPAIRS_MAX)):
            try:
                for each in (*lost, batch):
                    await self._held.persist(self._stores.stream.append, each)
                return
            except FrameSequenceGap as gap:
                first = cast("int", gap.details["expected"])
                lost = [each for each, _ in self._sent if each.frames[-1].sequence >= first]
                if not (left and lost and lost[0].frames[0].sequence <= first):
                    raise

    def _take_batch(self) -> tuple[StreamAppend, int]:
        frames: list[FrameInput] = []
        size = 0
        while self._queue and len(frames) < BATCH_FRAMES_MAX:
            cost = self._queue[0][1]
            if frames and size + cost > BATCH_BYTES_MAX:
                break
            size += cost
            frames.append(self._queue.popleft()[0])
        self._queued_bytes -= size
        batch = StreamAppend(
            execution_id=self._held.lease.execution_id,
            attempt_index=self._held.lease.attempt_index,
            fence=self._held.lease.fence,
            frames=tuple(frames),
        )
        return batch, size

    def _fail(self, error: FlowFabricError) -> None:
        self._error = error
        self._queue.clear()
        self._queued_bytes = 0
        self._held.is_lost_by(error)


def _wire_bytes(frame: FrameInput) -> int:
    """Estimate how large a frame is in the body of an append."""
    size = len(frame.payload.data)
    if frame.payload.content_type != JSON_CONTENT_TYPE:
        size = size * 4 // 3 + 4 + len(frame.payload.content_type)
    return size + FRAME_ENVELOPE_BYTES
