"""An event loop whose time moves only when nothing is left to do, and what the rest asks of the loop it runs in.

Tests run a store, its timers and a worker in one such loop. Its time goes on at once to the next timer, except while
threads are at work: the store's hold it up. Other threads, child processes and polling take their real time.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final, TypeVar

from flowfabric.blocks import block

Value = TypeVar("Value")

RESOLUTION_S: Final = 1e-5
"""Within this much of its instant a timer is due: after months, smaller parts of a second are lost."""
SILENCE_S: Final = 0.05
"""So long by the real clock a handler's open socket may be silent before time goes on."""
OUTSIDE_S: Final = 10.0
"""So long by the real clock a child process, a call of aiosqlite or an abandoned step counts as work."""
LOOK_EVERY_S: Final = 0.2
"""So often, by the real clock, a loop that waits for threads lets signal handlers run."""
POLLING_ROUNDS: Final = 50_000
"""A loop that is busy for more rounds in a row, without a change of the store, polls. It goes by real time."""


class NothingToDo(Exception):
    """Nothing runs in the loop, nothing is due, and somebody waits."""


class _Selector(selectors.DefaultSelector):
    """Moves time where others block."""

    def __init__(self) -> None:
        super().__init__()
        self.pass_time: Callable[[float | None], list[Any]] | None = None

    def select(self, timeout: float | None = None) -> list[Any]:
        ready = super().select(0)
        if ready or self.pass_time is None:
            return ready
        return self.pass_time(timeout)

    def wait(self, timeout: float) -> list[Any]:
        """Block, by the real clock."""
        return super().select(timeout)


def _find_busy_threads_of_anyio(loop: asyncio.AbstractEventLoop) -> set[threading.Thread]:
    """Return the threads that may work for a loop. From AnyIO 4.17 on, all loops share them.

    Its public limiter counts only the calls that name no other limiter.
    """
    return {
        thread
        for thread in threading.enumerate()
        if type(thread).__module__.startswith("anyio.")
        and getattr(thread, "loop", loop) is loop
        and getattr(getattr(thread, "queue", None), "unfinished_tasks", 0)
    }


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop with a time of its own: `asyncio.sleep` and all timeouts in it go by that."""

    def __init__(self, on_time: Callable[[float], None]) -> None:
        """Start at 0; `on_time` is told each new instant, in seconds."""
        self._now = 0.0
        self._on_time = on_time
        self._storing = 0
        self._in_threads = 0
        self.busy_rounds = 0
        """Rounds since the loop was last ready to block, or the store was changed."""
        self._polled_at = 0.0
        self._foreign_threads = _find_busy_threads_of_anyio(self)
        """Threads that are still at the work of an earlier loop."""
        self._outside: Final[dict[Callable[[], bool], float]] = {}
        """Each says whether a piece of work is over; with the real time of its start."""
        self.has_handlers: Callable[[], bool] = lambda: False
        """Whether a handler is running. Without one, no child process is waited for."""
        self._idle: list[asyncio.Future[None]] = []
        self._waits = _Selector()
        super().__init__(self._waits)
        self.slow_callback_duration = math.inf  # debug mode would count moves of the clock
        self._sockets = len(self._waits.get_map())
        self._waits.pass_time = self._pass_time
        setattr(self, "_clock_resolution", RESOLUTION_S)  # noqa: B010 -- asyncio has no public name for it

    def time(self) -> float:
        """Return the loop's time."""
        return self._now

    def move_to(self, instant: float) -> None:
        """Let time go on to an instant; it never goes back."""
        if instant > self._now:
            self._now = instant
            self._on_time(instant)

    def next_timer(self) -> float | None:
        """Return when the next timer of the loop is due."""
        timers: list[asyncio.TimerHandle] = getattr(self, "_scheduled")  # noqa: B009 -- asyncio has no public name for it
        if timers and not timers[0].cancelled():  # they are a heap
            return timers[0].when()
        return min((timer.when() for timer in timers if not timer.cancelled()), default=None)

    async def wait_idle(self) -> None:
        """Return when all has been done that can be done at this instant; meanwhile time stands still."""
        idle: asyncio.Future[None] = self.create_future()
        self._idle.append(idle)
        try:
            await idle
        finally:
            self._idle.remove(idle)

    def note_work(self, future: asyncio.Future[Any], *, takes_time: bool) -> None:
        """Wait for a thread that works for this future; with `takes_time`, time goes on meanwhile."""
        if takes_time:
            self._in_threads += 1
            future.add_done_callback(self._end_thread)
        else:
            self._storing += 1
            future.add_done_callback(self._end_storing)

    @block
    def wait_for_thread(self, is_over: Callable[[], bool]) -> Generator[None]:
        """Count the calling thread as work, also if its future is cancelled. `is_over` ends that early."""
        self._outside[is_over] = time.monotonic()
        try:
            yield
        finally:
            del self._outside[is_over]
            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(lambda: None)

    def leave_threads(self) -> None:
        """Wait no longer for functions in threads."""
        self._in_threads = -1_000_000

    def run_in_executor(self, executor: Any, func: Callable[..., Value], *args: Any) -> asyncio.Future[Value]:  # pyright: ignore[reportIncompatibleMethodOverride] -- the same, without a type for each argument
        """Run a function in a thread, as `asyncio.to_thread` does. This holds however asyncio makes the future."""
        future = super().run_in_executor(executor, func, *args)
        self.note_work(future, takes_time=True)
        return future

    def create_future(self) -> asyncio.Future[Any]:
        """Make a future. A thread completes the ones of aiosqlite and of `wrap_future`."""
        future, maker = super().create_future(), sys._getframe(1)  # pyright: ignore[reportPrivateUsage] -- documented
        if maker.f_code is asyncio.wrap_future.__code__:
            self.note_work(future, takes_time=True)
        elif maker.f_globals.get("__package__") == "aiosqlite":
            self._outside[future.done] = time.monotonic()
            future.add_done_callback(lambda done: self._outside.pop(done.done))
        return future

    async def subprocess_exec(self, *positional: Any, **options: Any) -> Any:
        """Start a program."""
        return self._note_child(*await super().subprocess_exec(*positional, **options))

    async def subprocess_shell(self, *positional: Any, **options: Any) -> Any:
        """Start a command of the shell."""
        return self._note_child(*await super().subprocess_shell(*positional, **options))

    def _note_child(self, child: asyncio.SubprocessTransport, protocol: Any) -> tuple[Any, Any]:
        def is_over() -> bool:
            return child.get_returncode() is not None or not self.has_handlers()

        self._outside[is_over] = time.monotonic()
        return child, protocol

    def _has_outside_work(self) -> bool:
        since = time.monotonic() - OUTSIDE_S
        return any(began > since and not is_over() for is_over, began in tuple(self._outside.items()))

    def _has_threads_of_anyio(self) -> bool:
        """Whether one of its threads works for this loop: agents and web frameworks run plain functions in those."""
        busy = _find_busy_threads_of_anyio(self)
        self._foreign_threads &= busy
        return busy != self._foreign_threads

    def _end_thread(self, _: object) -> None:
        self._in_threads -= 1

    def _end_storing(self, _: object) -> None:
        self._storing -= 1

    def _count_busy_round(self) -> None:
        """Let a task that polls see its timer. AnyIO polls while a cancelled `asyncio.TaskGroup` cleans up."""
        self.busy_rounds += 1
        if self.busy_rounds >= POLLING_ROUNDS:
            polled_at, self._polled_at = self._polled_at, time.monotonic()
            if self.busy_rounds > POLLING_ROUNDS:
                self.move_to(self._now + self._polled_at - polled_at)

    def _pass_time(self, timeout: float | None) -> list[Any]:
        """Begin a round without input. Time goes on if the loop would block."""
        if timeout is not None and timeout <= 0:
            # A rate limiter may wait for a rounding error, again and again: so each timer takes some time.
            if (timer := self.next_timer()) is not None and timer < self._now + RESOLUTION_S:
                self.move_to(max(timer, math.nextafter(self._now, math.inf)))
            self._count_busy_round()
            return []
        self.busy_rounds = 0
        if self._storing > 0:
            return self._waits.wait(LOOK_EVERY_S)
        if self._in_threads > 0 or self._has_threads_of_anyio() or self._has_outside_work():
            waited_s = LOOK_EVERY_S if timeout is None else min(timeout, LOOK_EVERY_S)
            began = time.monotonic()
            ready = self._waits.wait(waited_s)
            if not ready:
                self.move_to(self._now + max(waited_s, time.monotonic() - began))
            return ready
        # A thread may have handed in its result since the last poll.
        if ready := self._waits.wait(SILENCE_S if len(self._waits.get_map()) > self._sockets else 0):
            return ready
        if self._idle and (timeout is None or timeout >= RESOLUTION_S):  # else a timer fires in this round
            for idle in self._idle:
                if not idle.done():
                    idle.set_result(None)
        elif (timer := self.next_timer()) is not None:
            self.move_to(timer)
        else:
            raise NothingToDo("nothing is left to do, and nothing falls due")
        return []


def is_virtual(loop: asyncio.AbstractEventLoop) -> bool:
    """Say whether an event loop goes by a time of its own."""
    return isinstance(loop, VirtualLoop)


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the clock that an event loop goes by; threads may read it, too.

    Of others than `VirtualLoop` that is the system's: uvloop's own `time` stands still between two rounds of the loop.
    """
    return loop.time if isinstance(loop, VirtualLoop) else time.monotonic


def loop_time() -> float:
    """Return the time by the clock of the running event loop."""
    return clock_of(asyncio.get_running_loop())()


def note_work(future: asyncio.Future[Any], *, takes_time: bool) -> None:
    """Have the future's loop know that a thread works for it, if its time would not wait otherwise."""
    loop = future.get_loop()
    if isinstance(loop, VirtualLoop):
        loop.note_work(future, takes_time=takes_time)


def note_change(loop: asyncio.AbstractEventLoop) -> None:
    """Have a loop know that it is busy with the store, and does not only poll."""
    if isinstance(loop, VirtualLoop):
        loop.busy_rounds = 0
