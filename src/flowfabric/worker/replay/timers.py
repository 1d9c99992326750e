"""A handler's timers, and the journal entries that list the expired ones."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import msgspec

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone, StepInfo
from flowfabric.deadlines import is_in_cancelled_scope
from flowfabric.worker.branches import ROUNDS_BEFORE_PAUSE, Task
from flowfabric.worker.held_calls import give_up
from flowfabric.worker.replay.cancel_scopes import SUFFIX, expire, is_of_scopes
from flowfabric.worker.replay.influence import Influence

EXPIRED: Final = "time passed: "
"""Prefix of entries that list the timers which expired before the rest of their turn."""

TimerId = tuple[str, int]
"""The function that set a timer, and the timer's number in that function, from 1."""

_LOOK_EVERY_S: Final = 0.005
_RANGES: Final = msgspec.json.Decoder(list[tuple[str, int, int]])
_COUNTS_PASSED: Final = ("", 1, 0)
"""An empty range. It begins the entries whose numbers include limits that had passed when they were entered."""
_TIMER_MODULES: Final = {"asyncio.futures", "asyncio.tasks", "asyncio.timeouts", "flowfabric.deadlines"}
_TRANSPARENT_MODULES: Final = {
    *_TIMER_MODULES,
    "asyncio.taskgroups",
    "contextlib",
    "flowfabric.blocks",
    "flowfabric.testing.stand_ins",
}
"""Modules that set timers on behalf of their caller."""
_OUTERMOST_MODULES: Final = {
    "asyncio.base_events",
    "asyncio.events",
    "asyncio.runners",
    "flowfabric.worker.replay.first",
    "flowfabric.worker.replay.interception",
}


class Site(NamedTuple):
    """The place in a handler that has called a function for time of asyncio or AnyIO."""

    function: str
    """Empty for a task that runs `asyncio.sleep` or `asyncio.wait_for` directly."""
    line: int
    is_sleep: bool
    raises: type[TimeoutError] | None = None
    """The error of a library's limit. That has a name in the place of a function."""


class Timer(msgspec.Struct, eq=False, weakref=True):
    """A timer of `asyncio.sleep`, `wait`, `timeout`, `wait_for` or a cancel scope. The sequencer fires it."""

    id: TimerId
    site: Site
    task: asyncio.Task[Any] | None
    """The task that set it."""
    callback: partial[object]
    handle: asyncio.Handle | None = None
    has_fired: bool = False
    due_at: float = 0.0
    """When it fell due, by the loop's clock."""
    idle_s: float = 0.0
    """The sequencer's idle time when it was set."""
    has_passed: bool = False
    """It is a limit that was over when the handler entered it."""
    pass_influence: Callable[[], object] = bool

    @property
    def is_set(self) -> bool:
        """Whether it may still fire."""
        return not self.has_fired and (self.handle is None or not self.handle.cancelled())

    def fire(self) -> None:
        """Call back, unless it has fired or was cancelled."""
        if self.is_set:
            self.has_fired = True
            if self.handle is not None:
                self.handle.cancel()  # it lets go of this timer and the sequencer
            if self.task is not None and not self.site.is_sleep:
                give_up(self.task.get_coro())
            self.pass_influence()
            self.callback()

    def is_among(self, objects: Container[int]) -> bool:
        """Say whether its handle, its `asyncio.Timeout` or its cancel scope has one of these ids."""
        call = self.callback
        limit = call.args[0] if call.func is expire else getattr(call.func, "__self__", self)
        return id(self.handle) in objects or id(limit) in objects


class Timers:
    """The timers of one start of a handler."""

    def __init__(self) -> None:
        self._all: Final[WeakSet[Timer]] = WeakSet()
        self._passed: deque[Timer] = deque()
        self._counts: Final[Counter[str]] = Counter()
        self.influence: Final = Influence()
        self._latest: Final[WeakKeyDictionary[Task, TimerId]] = WeakKeyDictionary()

    def add(self, site: Site, callback: partial[object], task: Task | None, *, has_passed: bool) -> Timer:
        """Number a new timer of a task."""
        self._counts[site.function] += 1
        timer_id = (site.function, self._counts[site.function])
        self._all.add(timer := Timer(timer_id, site, task, callback, has_passed=has_passed))
        timer.pass_influence = partial(
            self.influence.pass_on, task, self.influence.take(), is_limit=not site.is_sleep
        )
        if has_passed:
            self._passed.append(timer)
        if task is not None:
            self._latest[task] = timer_id
        return timer

    def is_latest(self, timer: Timer) -> bool:
        """Say whether a timer's task has set none since."""
        return timer.task is not None and self._latest.get(timer.task) == timer.id

    def __iter__(self) -> Iterator[Timer]:
        return iter(self._all)

    def find_set(self) -> Iterator[Timer]:
        """Yield the ones that may still expire, in no order."""
        return (timer for timer in self._all if timer.is_set)

    async def fire_passed_scopes(self) -> None:
        """Cancel the current task's scopes whose deadlines have passed. Journals up to commit 94926fe lack them."""
        for timer in tuple(self._passed):
            if timer.is_set and timer.callback.func is expire and timer.task is asyncio.current_task():
                timer.fire()
                await asyncio.sleep(0)
        if is_in_cancelled_scope():  # a step before this one has outlasted its cancel
            await asyncio.sleep(0)

    async def wait_for_passed(self, gives_up: Callable[[], bool] = bool) -> bool:
        """Wait until the limits have fired that had passed when they were entered, and say whether they have.

        They often cancel the caller. Through task groups that takes some rounds of the event loop.
        """
        while self._passed:
            if not self._passed[0].is_set:
                self._passed.popleft()
            elif gives_up():
                return False
            else:
                timer = self._passed[0]
                await asyncio.sleep(_LOOK_EVERY_S)  # a handle has no callback for its cancel
                for _ in range(ROUNDS_BEFORE_PAUSE if timer.has_fired else 0):
                    await asyncio.sleep(0)
        return True


def site_of(frames: Iterable[tuple[FrameType, int]]) -> Site | None:
    """Return the handler's innermost place in frames that lead out of asyncio; None if they are not the handler's.

    Only this function and `find_setter` depend on asyncio's insides: the names of its modules. Released journals
    identify timers by the function's name, so that must not change.
    """
    site: Site | None = None
    suffix = ""
    for frame, line in frames:
        module: str = frame.f_globals.get("__name__", "")
        if site is None:
            if is_of_scopes(frame):
                suffix = SUFFIX
            elif module not in _TIMER_MODULES:
                return None
            site = Site("", 0, frame.f_code is asyncio.sleep.__code__)
        elif module in _OUTERMOST_MODULES:
            break
        elif module not in _TRANSPARENT_MODULES and not (suffix and is_of_scopes(frame)):
            if module.startswith("flowfabric."):
                return None
            site = site if site.function else Site(frame.f_code.co_qualname + suffix, line, site.is_sleep)
    return site


def find_setter(frame: FrameType | None) -> FrameType | None:
    """Return the frame on whose behalf a limit is set; None in a task that runs a function of asyncio directly."""
    while frame is not None and (
        frame.f_globals.get("__name__") in _TRANSPARENT_MODULES or is_of_scopes(frame)
    ):
        frame = frame.f_back
    return None if frame is None or frame.f_globals.get("__name__") in _OUTERMOST_MODULES else frame


def timer_behind(error: BaseException, expired: Sequence[Timer]) -> Timer | None:
    """Return the time limit that raised an error: the raising frame refers to it. Else the latest one of its line."""
    frames = [*traceback.walk_tb(error.__traceback__)][::-1] if isinstance(error, TimeoutError) else []
    if (site := site_of(frames)) is None:
        return next((each for each in reversed(expired) if isinstance(error, each.site.raises or ())), None)
    objects = {*map(id, frames[0][0].f_locals.values())}
    found = [each for each in expired if each.is_among(objects)] or [
        each for each in expired if each.site == site
    ]
    return found[-1] if found else None


def entry_of(
    name: str, timers: Sequence[Timer], marked: Sequence[TimerId], *, counts_passed: bool
) -> StepDone:
    """Encode expired timers in their order; consecutive ones of a function form one range.

    A mark of `clock_watches` is an empty range, which earlier versions pass over.
    """
    runs = groupby(enumerate(timer.id for timer in timers), lambda each: (each[1][0], each[1][1] - each[0]))
    ranges = [
        (site, numbers[0], numbers[-1]) for (site, _), run in runs if (numbers := [n for _, (_, n) in run])
    ]
    ranges += [(site, number + 1, number) for site, number in marked]
    data = msgspec.json.encode([_COUNTS_PASSED, *ranges] if counts_passed else ranges)
    return StepDone(name=EXPIRED + name, payload=Payload(data, NOTE))


def counts_passed_limits(entry: StepInfo) -> bool:
    """Say whether limits that had passed have numbers in an entry. Up to commit c395e9e they had none."""
    return _COUNTS_PASSED in _RANGES.decode(entry.payload.data)


def marked_in(entry: StepInfo) -> list[TimerId]:
    """Decode the marks of an entry."""
    return [(site, last) for site, first, last in _RANGES.decode(entry.payload.data) if first > last > 0]


def timers_in(entry: StepInfo) -> list[TimerId]:
    """Decode the timers of an entry."""
    ranges = _RANGES.decode(entry.payload.data)
    return [(site, number) for site, first, last in ranges for number in range(first, last + 1)]
