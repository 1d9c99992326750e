"""Entries that wait to be stored, and how many of them go into one call."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import MutableSequence
from typing import Final

from flowfabric.contract.step import StepDone, name_came

BATCH_STEPS_MAX: Final = 1_000
BATCH_BYTES_MAX: Final = 512 * 1024
"""Of several entries. Many proxies take 1 MiB, and encoding adds to the size."""

Write = tuple[StepDone | None, asyncio.Future[None]]
"""An entry and its waiter. Without an entry, the waiter waits for the entries before it."""


def pop_batch(writes: deque[Write]) -> list[Write]:
    """Take the entries of one call."""
    batch: list[Write] = []
    size = 0
    while writes:
        step = writes[0][0]
        size += len(step.payload.data) if step is not None else 0
        # A waiter without a step stays with the failure before it, which has no other way into its turn.
        if step is not None and batch and (size > BATCH_BYTES_MAX or len(batch) >= BATCH_STEPS_MAX):
            break
        batch.append(writes.popleft())
    return batch


def renew_waiter(writes: MutableSequence[Write], name: str) -> asyncio.Future[None] | None:
    """Replace the cancelled waiter of a step or call, if it is among these."""
    for at, (step, former) in enumerate(writes):
        if step is not None and step.name in (name, name_came(name)) and former.cancelled():
            waiter: asyncio.Future[None] = former.get_loop().create_future()
            writes[at] = (step, waiter)
            return waiter
    return None


def release(waiters: list[asyncio.Future[None]]) -> None:
    """Wake the waiters that still wait."""
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
