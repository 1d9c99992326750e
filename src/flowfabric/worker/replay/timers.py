"""A handler's asyncio timers, and the journal entries that list the expired ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final

import msgspec

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone, StepInfo

EXPIRED: Final = "time passed: "
"""Prefix of entries that list the timers which expired before the rest of their turn."""

TimerId = tuple[str, int]
"""The function that set a timer, and the timer's number in that function, from 1."""

_RANGES: Final = msgspec.json.Decoder(list[tuple[str, int, int]])


class Timer(msgspec.Struct, eq=False, weakref=True):
    """A timer of `asyncio.sleep`, `wait`, `timeout` or `wait_for`. The sequencer fires it, not the event loop."""

    id: TimerId
    callback: Callable[[], object]
    is_own_sleep: bool
    """The handler's own task sleeps on it."""
    limit: object
    """The `asyncio.Timeout` that it belongs to, else its handle."""
    handle: asyncio.TimerHandle | None = None
    has_fired: bool = False

    @property
    def is_set(self) -> bool:
        """Whether it may still fire."""
        return not self.has_fired and (self.handle is None or not self.handle.cancelled())

    def fire(self) -> None:
        """Call back, unless it has fired or was cancelled."""
        if self.is_set:
            self.has_fired = True
            self.callback()


def entry_of(name: str, timers: Sequence[Timer]) -> StepDone:
    """Encode expired timers in their order; consecutive ones of a function form one range."""
    runs = groupby(enumerate(timer.id for timer in timers), lambda each: (each[1][0], each[1][1] - each[0]))
    ranges = [
        (site, numbers[0], numbers[-1]) for (site, _), run in runs if (numbers := [n for _, (_, n) in run])
    ]
    return StepDone(name=EXPIRED + name, payload=Payload(msgspec.json.encode(ranges), NOTE))


def timers_in(entry: StepInfo) -> list[TimerId]:
    """Decode the timers of an entry."""
    ranges = _RANGES.decode(entry.payload.data)
    return [(site, number) for site, first, last in ranges for number in range(first, last + 1)]
