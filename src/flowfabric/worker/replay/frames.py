"""The frames that an attempt has written, so that readers do not show them again after each wait.

The handler writes those outside of steps again, as it starts from its top, but not the tokens that it has relayed from
a running step. So a frame is left out if it comes among the stored ones, behind the last match. From the first other
frame on, all are written. So are all that follow a new step or event. Older branches and other threads may
just be slow: their frame is left out if it is the very next one.

A step runs again only if its end was not stored. It may write something else then, so all its frames are written, under
a correlation id that replaces the earlier one.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from functools import lru_cache
from typing import Final
from weakref import WeakSet

import msgspec

from flowfabric.backends.losses import WRITTEN
from flowfabric.contract import limits
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.contract.stream import correlation_of_step
from flowfabric.payloads.files import comparable
from flowfabric.worker.attempt import OTHER_THREAD, Attempt
from flowfabric.worker.branches import Task, with_creators
from flowfabric.worker.in_step import SCOPE, is_in_step
from flowfabric.worker.steps import steps_of

DIGEST_BYTES: Final = 8
MOST: Final = limits.STEP_BYTES_MAX // (3 * DIGEST_BYTES)
"""Most frames whose digests are stored."""


class _Entry(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The frames of one start of the handler, from the first that differs from earlier starts."""

    start: int
    digests: list[str]
    unfinished: dict[str, int] = {}
    """Steps without a stored end, with how many of their beginnings have written."""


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
        self._behind: WeakSet[Task] | None = None
        """The branches that may still repeat frames. None: all, as nothing new has happened."""
        self._threads_ahead: set[int | None] = set()
        """The threads that repeat none."""
        self._begun_before: dict[str, int] = {}
        """How many beginnings of each unfinished step have written in earlier starts."""
        self._begun: dict[str, int] = {}
        """The same for the whole attempt, of the steps that have written in this start."""

    async def has(self, payload: Payload, *more: str | None) -> bool:
        """Say whether a frame was written before; else note that it is now."""
        if is_in_step():
            return False
        known = self._known or await self._read()
        hasher = _hasher_of(payload.content_type, *more).copy()
        hasher.update(comparable(payload))
        digest = hasher.hexdigest()
        if self._behind is None and self._at < len(known) and known[self._at] != digest:
            with suppress(ValueError):  # skip tokens that were relayed from a step
                self._at = known.index(digest, self._at)
        found = self._at < len(known) and known[self._at] == digest and self._may_repeat()
        if not found:
            self._differs_at = self._at if self._differs_at is None else self._differs_at
            known[self._at :] = (digest,)
        self._at += 1
        return found

    def end_repetition(self, task: Task | None) -> None:
        """Note that a task begins a new step or wait, or gets a new event."""
        if self._is_before_stored_steps():
            return
        if self._behind is None:
            self._behind = WeakSet(each for each in self._run.branches or () if not each.done())
        self._behind -= with_creators(self._run.branches, [task])
        self._threads_ahead.add(OTHER_THREAD.get())

    def _is_before_stored_steps(self) -> bool:
        """Say whether changed code has begun something new, and has yet to reach the last stored step or wait."""
        steps = steps_of(self._run)
        passed_by = () if steps.has_reached_wait else steps.sequencer.passed_by
        return bool(passed_by) and not steps.was_requested(passed_by[-1])

    def _may_repeat(self) -> bool:
        if (thread := OTHER_THREAD.get()) is not None:
            return thread not in self._threads_ahead
        if self._behind is None:
            return True
        return not self._behind.isdisjoint(with_creators(self._run.branches, [asyncio.current_task()]))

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
                    self._begun_before |= entry.unfinished
            self._entries = len(steps)
        return self._known

    async def correlation_id(self) -> str | None:
        """Return the id of the step that writes here: readers know by it which frames do not come again."""
        if (scope := SCOPE.get()) is None:
            return None
        if self._known is None:
            await self._read()
        if not scope.correlation_id:
            again = self._begun.get(scope.name) or self._begun_before.get(scope.name, 0)
            scope.correlation_id = correlation_of_step(scope.name, again)
            self._begun[scope.name] = again + 1
        return scope.correlation_id

    async def keep(self) -> None:
        """Store the digests of new frames and the steps that will write again, as the handler waits."""
        if self._known is None:
            return
        steps = steps_of(self._run)
        unfinished = {name: count for name, count in self._begun.items() if not steps.journal.has(name)}
        if self._differs_at is not None and len(self._known) <= MOST:
            entry = _Entry(self._differs_at, self._known[self._differs_at :], unfinished)
        elif unfinished:
            entry = _Entry(len(self._known), [], unfinished)
        else:
            return
        payload = Payload(msgspec.json.encode(entry), NOTE)
        name = f"{WRITTEN}{self._run.lease.attempt_index}.{self._entries + 1}"
        await steps.sequencer.store(StepDone(name=name, payload=payload))
