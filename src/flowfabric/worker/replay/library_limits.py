"""The time limit of a library's own, such as `timeout=` of an agent, as a timer of the handler.

The library computes a deadline from a beginning, reads a clock, and calls `loop.call_later` for the rest. After the
deadline it would end each replay at once, also that of finished work. So its first reading gives the beginning, and the
timer is caught. It is set when the library comes to a new step or to the place of a stored expiry, or when this start
alone has used up the whole time.

The beginning is noted once for each attempt, so a retry has the whole time again.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from types import FrameType
from typing import Any, Final

import msgspec

from flowfabric.contract.step import short_name
from flowfabric.worker.replay.timers import Site, timers_in
from flowfabric.worker.step_records import is_given_up, name_given_up
from flowfabric.worker.steps import Steps, instantly

_LIMITS: Final = ContextVar[tuple["LibraryLimit", ...]]("flowfabric_library_limits", default=())
"""Innermost last."""


class LibraryLimit:
    """The limit that one piece of a library's work may have. Belongs to the worker's event loop, except its clock."""

    def __init__(self, error: type[TimeoutError]) -> None:
        """`error` is raised by the library at the limit."""
        outer = tuple(each for each in _LIMITS.get() if each._expire is not None)
        _LIMITS.set((*outer, self))
        self._error: Final = error
        self._steps: Steps | None = None
        """Until the timer is set. None also without a limit of its own: an outer one ends the work then."""
        self._name: str = ""
        self._began_at_ms: int = outer[-1]._began_at_ms if outer else 0
        self._beginnings: dict[int, int] = outer[-1]._beginnings if outer else {}
        """By attempt."""
        self._now_ms: Callable[[], int] | None = outer[-1]._now_ms if outer else None
        self._replayed_at_ms: int | None = self._began_at_ms
        """When the latest stored step ended; None once new work has begun."""
        self._is_read: bool = False
        self._is_caught: bool = False
        self._expire: Callable[[], object] | None = None
        self._ends_at_ms: float = 0
        self._expiry_number: float = math.inf
        """Of the entry of a stored expiry."""
        self._task: asyncio.Task[object] | None = None
        self._handles: Final[list[asyncio.Handle]] = []

    @staticmethod
    def find_unused(error: type[TimeoutError]) -> LibraryLimit:
        """Return the one that was just made for its clock, or else a new one: the library may read another clock."""
        limits = _LIMITS.get()
        return limits[-1] if limits and not (limits[-1]._name or limits[-1]._is_read) else LibraryLimit(error)

    async def begin(self, steps: Steps, name: str) -> int:
        """Return the beginning of the limit in this attempt. Its name is the same at each start of the handler."""
        kept, self._beginnings = await steps.sequencer.load(), {}
        for attempt in range((index := steps.run.lease.attempt_index) + 1):
            if (stored := kept.steps.get(_name_note(name, attempt))) is not None:
                steps.sequencer.skip(stored.name)
                self._beginnings[attempt] = int(msgspec.json.decode(stored.payload.data, type=str))
        self._began_at_ms = self._beginnings.setdefault(index, steps.now_ms())
        await instantly(steps.run, steps.note(_name_note(name, index), str(self._began_at_ms)))
        self._steps, self._name, self._now_ms = steps, name, steps.run.held.store_now_ms
        self._replayed_at_ms = self._began_at_ms
        return self._began_at_ms

    def read_clock(self) -> int | None:
        """Return the time for the library; None if this limit is not in use. A replay gets the former times."""
        if self._now_ms is None:
            return None
        self._is_read = True
        return self._now_ms() if self._replayed_at_ms is None else self._replayed_at_ms

    def cancel(self) -> None:
        """End the limit. The library takes this object for the handle of its timer."""
        while self._handles:
            self._handles.pop().cancel()
        self._steps = self._expire = self._task = self._replayed_at_ms = None

    def awaits_timer(self, caller: FrameType) -> bool:
        """Say whether this is the library's first timer since it has read the clock."""
        package = self._error.__module__.partition(".")[0]
        is_of_library = caller.f_globals.get("__name__", "").partition(".")[0] == package
        return self._is_read and not self._is_caught and is_of_library

    def catch(self, delay_s: float, expire: Callable[[], object]) -> Any:
        """Take the library's timer, and return its handle."""
        self._is_caught, self._expire, self._task = True, expire, asyncio.current_task()
        self._ends_at_ms = self._began_at_ms + delay_s * 1_000
        if (steps := self._steps) is not None and (kept := steps.journal.kept) is not None:
            self._handles.append(steps.run.loop.call_later(delay_s, self._set))
            expiry = next((entry for entry in kept.timers if (self._name, 1) in timers_in(entry)), None)
            if expiry is not None:
                self._expiry_number = expiry.number
                beside = (each.name for each in kept.steps.values() if each.turn == expiry.turn)
                if not any(map(is_given_up, beside)):
                    self._set()  # it has cut no step off
        return self

    def _set(self) -> None:
        steps, self._steps = self._steps, None
        if steps is not None and self._expire is not None:
            left_s = (self._ends_at_ms - steps.now_ms()) / 1_000
            schedule = partial(steps.run.loop.call_later, left_s) if left_s > 0 else None
            site = Site(self._name, 0, is_sleep=False, raises=self._error)
            self._handles.append(steps.sequencer.set_timer(site, partial(self._expire), schedule, self._task))

    def come_to(self, steps: Steps, name: str) -> None:
        """Move the clock to the end of a stored step, and set the timer if it can expire there."""
        kept = steps.journal.kept
        entry = None if kept is None else kept.steps.get(name_given_up(name, 1)) or kept.steps.get(name)
        if entry is None:
            self._replayed_at_ms = None
        elif self._replayed_at_ms is not None and entry.name == name:
            # As much time is left as in the step's own attempt: the library may decide by that.
            since_ms = self._beginnings.get(entry.attempt_index, entry.finished_at_ms)
            self._replayed_at_ms = self._began_at_ms + entry.finished_at_ms - since_ms
        if self._is_caught and (entry is None or entry.number > self._expiry_number):
            self._set()


def _name_note(name: str, attempt: int) -> str:
    return f"{short_name(name)} in attempt {attempt}"


def note_step(steps: Steps, name: str) -> None:
    """Note that a library comes to a step or wait, for each limit around it."""
    for limit in _LIMITS.get():
        limit.come_to(steps, name)


def find_awaiting(caller: FrameType) -> LibraryLimit | None:
    """Return the limit whose timer a library sets in this frame, if any."""
    limits = _LIMITS.get()
    return limits[-1] if limits and limits[-1].awaits_timer(caller) else None
