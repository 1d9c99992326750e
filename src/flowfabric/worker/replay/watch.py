"""Ends open waits while steps keep their handler from being suspended.

The store wakes only suspended runs, so a running handler polls. One timer and one read serve all of its waits.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.contract.conditions import Condition, holds
from flowfabric.contract.signal import SignalInfo
from flowfabric.contract.suspension import SuspensionReason
from flowfabric.worker.answers import deciding_at_ms, seen_by
from flowfabric.worker.branches import start_aside
from flowfabric.worker.errors import PauseRequested
from flowfabric.worker.signal_reads import ByKey

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

POLL_MIN_S: Final = 0.05
POLL_MAX_S: Final = 2.0
"""The interval between reads is the age of the youngest wait, within these bounds."""
POLL_PER_ITEM_S: Final = 0.001
"""The least interval for each open wait and each signal of the run: a read goes through all of them."""
BEFORE_LIMIT_S: Final = 0.1
"""One more read comes so long before a time limit or the end of a wait. An earlier answer then wins against it."""
TICK_S: Final = 0.001


class OpenWait(msgspec.Struct):
    """A wait without an answer."""

    name: str
    condition: Condition
    reason: SuspensionReason
    expires_at_ms: int | None
    key: str | None = None
    """Of the waitpoint that gets its answer. A sleep has none."""
    signals: Sequence[SignalInfo] | None = None
    """The ones at that waitpoint, if they were read just now."""


class WaitingBranch(msgspec.Struct):
    """A branch at an open wait."""

    wait: OpenWait
    how: asyncio.Future[PauseRequested | None]
    """The end of this start of the handler. None: the wait is over, or its signals cannot be read."""
    task: asyncio.Task[Any] | None
    since_s: float
    """By the clock of the event loop."""

    @property
    def is_woken(self) -> bool:
        """Whether the branch is about to go on."""
        return self.how.done() and not self.how.cancelled() and self.how.result() is None

    def wake(self, signals: Sequence[SignalInfo] | None = None) -> None:
        """Let the branch go on. Without signals it reads them itself."""
        if not self.how.done():
            self.wait.signals = signals
            self.how.set_result(None)


class Watch:
    """Watches the open waits of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps, waiters: Collection[WaitingBranch]) -> None:
        self._steps: Final = steps
        self._loop: Final = steps.run.loop
        self._waiters: Final = waiters
        self._timer: asyncio.TimerHandle | None = None
        self._due_s: float = math.inf
        self._reading: asyncio.Task[None] | None = None
        self._signals: int = 0
        """Their number at the latest read."""

    def add(self, wait: OpenWait) -> None:
        """Watch a wait that has just opened."""
        self._plan(min(self._least_s if wait.key is not None else math.inf, self._find_left_s(wait)))

    def stop(self) -> None:
        """Do nothing until the next `add`."""
        for work in (self._timer, self._reading):
            if work is not None:
                work.cancel()
        self._timer, self._reading, self._due_s = None, None, math.inf

    @property
    def _least_s(self) -> float:
        size = len(self._waiters) + self._signals
        return min(max(size * POLL_PER_ITEM_S, POLL_MIN_S), POLL_MAX_S)

    def _find_left_s(self, wait: OpenWait) -> float:
        return math.inf if wait.expires_at_ms is None else (wait.expires_at_ms - self._steps.now_ms()) / 1_000

    def _plan(self, after_s: float) -> None:
        if after_s < math.inf and (due_s := self._loop.time() + after_s) < self._due_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._due_s = self._loop.call_later(max(after_s, TICK_S), self._look), due_s

    def _look(self) -> None:
        """Wake the waits whose time is over, begin a read for the others, and plan the next look."""
        self._timer, self._due_s = None, math.inf
        for waiter in self._waiters:
            if self._find_left_s(waiter.wait) <= 0:
                waiter.wake()
        waiters = [each for each in self._waiters if not each.how.done()]
        ends = [self._find_left_s(each.wait) for each in waiters]
        if began := [each.since_s for each in waiters if each.wait.key is not None]:
            if self._reading is None or self._reading.done():
                self._reading = start_aside(self._loop, self._read())
            before = (left_s - BEFORE_LIMIT_S for left_s in (*ends, *self._find_limits()))
            ends += [after_s for after_s in before if after_s > TICK_S]
            ends.append(min(max(self._loop.time() - max(began), self._least_s), POLL_MAX_S))
        self._plan(min(ends, default=math.inf))

    def _find_limits(self) -> Iterator[float]:
        """Yield the time that each limit of the handler has left. One that has passed has no `when`."""
        for timer in self._steps.sequencer.timers.find_set():
            if not timer.site.is_sleep and (when := getattr(timer.handle, "when", None)) is not None:
                yield when() - self._loop.time()

    async def _read(self) -> None:
        """Wake the waits that have their answers, the earliest first. Only an answer is worth reading payloads."""
        waiters, read = [*self._waiters], self._steps.journal.signals.read
        try:
            signals = await read(without_payloads=True)
            self._signals = sum(map(len, signals.values()))
            if found := _find_answered(waiters, signals):
                found = _find_answered(waiters, await read())
        except Exception:  # each branch reads again, and so gets the error
            for waiter in waiters:
                if waiter.wait.key is not None:
                    waiter.wake()
            return
        for waiter, signals in sorted(
            found, key=lambda each: deciding_at_ms(each[1], each[0].wait.condition)
        ):
            waiter.wake(signals)


def _find_answered(
    waiters: Sequence[WaitingBranch], signals: ByKey
) -> list[tuple[WaitingBranch, Sequence[SignalInfo]]]:
    found = ((each, signals.get(key, ())) for each in waiters if (key := each.wait.key) is not None)
    return [(each, own) for each, own in found if holds(each.wait.condition, seen_by(own))]
