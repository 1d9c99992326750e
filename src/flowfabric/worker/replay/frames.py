"""The frames that an attempt has written outside of steps, so that they do not come again after each wait.

The handler writes them again, as it starts from its top. They are left out for as long as they are the same: from the
first one that differs, all are written. Frames of steps are not counted, as steps do not run again.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import Final

import msgspec

from flowfabric.backends.losses import WRITTEN
from flowfabric.contract import limits
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.contract.stream import correlation_of_step
from flowfabric.payloads.files import comparable
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.in_step import is_in_step, step_here
from flowfabric.worker.steps import steps_of

DIGEST_BYTES: Final = 8
MOST: Final = limits.STEP_BYTES_MAX // (3 * DIGEST_BYTES)
"""Most frames whose digests are stored."""


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    """The frames of one start of the handler, from the first that differs from earlier starts."""

    start: int
    digests: list[str]


_ENTRY: Final = msgspec.json.Decoder(_Entry)


@lru_cache(maxsize=256, typed=True)
def _hasher_of(content_type: str, *more: str | None) -> hashlib.blake2b:
    kind = repr((content_type, more)).encode("utf-8", "surrogatepass")
    return hashlib.blake2b(key=hashlib.sha256(kind).digest(), digest_size=DIGEST_BYTES)


class WrittenFrames:
    """The frames of one attempt, as one run of its handler writes them."""

    def __init__(self, run: Attempt) -> None:
        self._run: Attempt = run
        self._known: list[str] | None = None
        self._entries: int = 0
        self._at: int = 0
        """How many this run of the handler has written, or left out."""
        self._differs_at: int | None = None

    async def has(self, payload: Payload, *more: str | None) -> bool:
        """Say whether a frame was written before; else note that it is now."""
        if is_in_step():
            return False
        known = self._known or await self._read()
        hasher = _hasher_of(payload.content_type, *more).copy()
        hasher.update(comparable(payload))
        digest = hasher.hexdigest()
        found = self._at < len(known) and known[self._at] == digest
        if not found:
            self._differs_at = self._at if self._differs_at is None else self._differs_at
            known[self._at :] = (digest,)
        self._at += 1
        return found

    async def _read(self) -> list[str]:
        # Not `is_resumed`: a worker that could not read a step has handed the run back after these frames.
        steps = (await steps_of(self._run).journal.read()).written if self._run.lease.resumed else ()
        if self._known is None:
            self._known = []
            for step in steps:
                # By name: a rerun that goes back to an earlier life stores its entries again.
                if step.name.startswith(f"{WRITTEN}{self._run.lease.attempt_index}."):
                    entry = _ENTRY.decode(step.payload.data)
                    self._known[entry.start :] = entry.digests
            self._entries = len(steps)
        return self._known

    def correlation_id(self) -> str | None:
        """Return the id of the step that writes here: readers know by it which frames do not come again."""
        name = step_here()
        return correlation_of_step(name) if name else None

    async def keep(self) -> None:
        """Store the digests of new frames, as the handler waits."""
        if self._known is None or self._differs_at is None or len(self._known) > MOST:
            return
        entry = _Entry(self._differs_at, self._known[self._differs_at :])
        payload = Payload(msgspec.json.encode(entry), NOTE)
        name = f"{WRITTEN}{self._run.lease.attempt_index}.{self._entries + 1}"
        await steps_of(self._run).sequencer.store(StepDone(name=name, payload=payload))
