"""The event loop of a simulation, its processes and threads, and the clock and randomness that they see.

Each callback belongs to the process in whose context it was made. A dead process's callbacks are never called and never
collected, so nothing of it cleans up. A frozen one's wait until it thaws. Threads take turns with the loop, so only one
thing runs at a time and the order follows from the seed.

`take_over` must be called before the product is imported, which keeps references to the functions that it replaces.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import itertools
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from typing import Any, ClassVar

from flowfabric.chance import CHANCE
from flowfabric.virtual_time import VirtualLoop

EPOCH_S = 1_700_000_000.0
CALLBACKS_AT_ONCE_MAX = 100_000
"""More callbacks than this between two timers are a busy loop, ..."""
TIMERS_MAX, TIMERS_WITHIN_S = 20_000, 10
"""... and so are more timers than this within so many seconds."""
SPIN_CALLBACKS, SPINS_MAX = 5_000, 400
"""A cancelled scope of AnyIO polls while a branch cleans up. Time goes on after so many callbacks, and so often."""
PROCESS: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)

_monotonic, _time_ns, _sleep, _urandom = time.monotonic, time.time_ns, time.sleep, os.urandom


class BusyLoop(BaseException):
    """Callbacks keep scheduling each other, and time hardly moves."""


class Process:
    """Callbacks that die or freeze together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_running = True
        self.died_at: float | None = None
        self.skew_s = 0.0
        """The error of its wall clock."""
        self.round_s = 0.0
        """How long a round of its event loop takes. Timers and answers then come in the middle of some work."""
        self.on_death: list[Callable[[], object]] = []
        self._held: list[Handle] = []
        self._next_round: list[Handle] = []
        self._countdown = 0
        self._strike: Callable[[], object] | None = None

    def __repr__(self) -> str:
        return self.name

    @property
    def is_dead(self) -> bool:
        return self.died_at is not None

    def context(self) -> contextvars.Context:
        context = contextvars.Context()
        context.run(PROCESS.set, self)
        return context

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return Task(work, loop=Loop.current, context=self.context())

    def after(self, callbacks: int, strike: Callable[[], object] | None) -> None:
        """Call `strike` once it has run so many more callbacks: in the middle of some work. None calls that off."""
        self._countdown, self._strike = callbacks, strike

    def die(self) -> None:
        if not self.is_dead:
            self.is_running, self.died_at = False, Loop.current.time()
            for callback in self.on_death:
                Loop.current.call_soon(callback, context=contextvars.Context())

    def put_off(self, handle: Handle) -> None:
        """Keep a callback for the next round."""
        if not self._next_round:
            Loop.current.after(self.round_s, self._begin_round, context=contextvars.Context())
        handle.was_put_off = True
        self._next_round.append(handle)

    def _begin_round(self) -> None:
        Loop.current._ready.extendleft(reversed(self._next_round))
        self._next_round.clear()

    def freeze(self) -> None:
        self.is_running = False

    def thaw(self) -> None:
        if not self.is_dead:
            self.is_running = True
            Loop.current._ready.extend(self._held)
            self._held.clear()


class Handle:
    """A callback. asyncio's own handles take a fifth of a simulation's time."""

    __slots__ = ("_when", "args", "callback", "context", "was_put_off")

    def __init__(self, callback: Any, args: Any, context: Any, when: float = 0.0) -> None:
        self.callback, self.args, self._when = callback, args, when
        self.was_put_off = False
        self.context = contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self.callback = self.args = None

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self._when


class _Numbered:
    """Hashed by a serial number and not by its address, so that sets have the same order in each run."""

    _number = 0

    def __hash__(self) -> int:
        if not self._number:
            self._number = next(Loop.current.serial)
        return self._number


class Task(_Numbered, asyncio.Task):
    def __init__(self, coro: Any, *, context: contextvars.Context | None = None, **options: Any) -> None:
        self.variables = contextvars.copy_context() if context is None else context
        super().__init__(coro, context=self.variables, **options)


class Future(_Numbered, asyncio.Future):
    pass


class Thread:
    """A real thread that runs only while the loop waits for it."""

    local = threading.local()

    def __init__(self, function: Callable[[], Any], done: asyncio.Future[Any]) -> None:
        self._context = contextvars.copy_context()
        self._its_turn, self._loops_turn = threading.Semaphore(0), threading.Semaphore(0)
        run = self._context.copy().run
        threading.Thread(target=run, args=(self._run, function, done), daemon=True).start()
        self.wake()

    @classmethod
    def current(cls) -> Thread | None:
        return getattr(cls.local, "thread", None)

    def wake(self, after_s: float = 0.0) -> None:
        Loop.current.call_later(after_s, self._resume, context=self._context)

    def block(self) -> None:
        """Let the loop go on until `wake`."""
        self._loops_turn.release()
        self._its_turn.acquire()

    def _resume(self) -> None:
        self._its_turn.release()
        self._loops_turn.acquire()

    def _run(self, function: Callable[[], Any], done: asyncio.Future[Any]) -> None:
        self._its_turn.acquire()
        Thread.local.thread = self
        try:
            settle, outcome = done.set_result, function()
        except BaseException as error:
            settle, outcome = done.set_exception, error
        if not done.done():
            settle(outcome)
        self._loops_turn.release()


class Loop(VirtualLoop):
    """Jumps to the next timer whenever nothing is ready."""

    current: ClassVar[Any] = None

    def __init__(self, seed: str) -> None:
        Loop.current = self
        self.serial = itertools.count(1)
        self.entropy = random.Random(f"{seed}/system")
        CHANCE.seed(f"{seed}/random")
        self.epoch_s = EPOCH_S
        """The wall clock at time 0."""
        self._timers: list[tuple[float, int, Handle]] = []
        self._at_once = self._jumps = self._spins = 0
        self._jumps_since = 0.0
        self.stall_s: Callable[[], float] | None = None
        """How long everything stands still before a process reads a clock."""
        super().__init__(lambda _: None)

    def time(self) -> float:
        if self.stall_s is not None and PROCESS.get() is not None:
            self._now += self.stall_s()
        return self._now

    def monotonic(self) -> float:
        """Read the clock, which moves it a little: code that waits for the rest of a deadline must get there."""
        self._now += 1e-5
        return self._now if self.stall_s is None else self.time()

    def create_future(self) -> Future:
        return Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> Task:
        return Task(coro, loop=self, **options)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context, when)
        heappush(self._timers, (when, next(self.serial), handle))
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        when = self.time() + delay
        handle = Handle(callback, args, context, when)
        heappush(self._timers, (when, next(self.serial), handle))
        return handle

    after = call_later
    """For the simulator's own timers: workers wrap `call_later` to watch those of tasks."""

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        done = self.create_future()
        Thread(lambda: func(*args), done)
        return done

    def _wait(self, until: float) -> None:
        if not self._ready and until > self._now:
            self._now, self._at_once = until, 0
            self._jumps += 1
            if until > self._jumps_since + TIMERS_WITHIN_S:
                self._jumps, self._jumps_since = 0, until
            elif self._jumps > TIMERS_MAX:
                raise BusyLoop(f"timers keep firing at {until}: {_describe(self._timers[0][2])}")

    def _run_once(self) -> None:
        ready, timers = self._ready, self._timers
        while timers and timers[0][2].callback is None:
            heappop(timers)
        if timers:  # the simulation's own time limit is among them from its first callback on
            self._wait(timers[0][0])
        due = self.time() + 1e-6
        while timers and timers[0][0] <= due:
            ready.append(heappop(timers)[2])
        self._at_once += len(ready)
        if (
            self._at_once > SPIN_CALLBACKS
            and timers
            and self._spins < SPINS_MAX
            and any(map(_is_of_scope, ready))
            and not any(map(_is_of_turn, ready))
        ):
            self._now, self._at_once, self._spins = max(self._now, timers[0][0]), 0, self._spins + 1
        if self._at_once > CALLBACKS_AT_ONCE_MAX:
            busiest = Counter(repr(getattr(each.callback, "__self__", each.callback)) for each in ready)
            raise BusyLoop(f"time stands still: {busiest.most_common(5)}")
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle.callback is None:
                continue
            process = handle.context.get(PROCESS)
            if process is not None:
                if (process.round_s or process._next_round) and not handle.was_put_off:
                    process.put_off(handle)
                    continue
                if process._strike is not None and process.is_running:
                    process._countdown -= 1
                    if process._countdown < 0:
                        strike, process._strike = process._strike, None
                        strike()
                if not process.is_running:
                    process._held.append(handle)
                    continue
            try:
                handle.context.run(handle.callback, *handle.args)
            except (Exception, asyncio.CancelledError) as error:
                self.call_exception_handler({"message": "Exception in callback", "exception": error})


def _is_of_turn(handle: Any) -> bool:
    """Whether a worker counts the rounds before a turn. If that never ends, the worker spins, and not the scope."""
    # By name: the product may be imported only after `take_over`.
    return getattr(handle.callback, "__qualname__", "") == "Rounds._count_down"


def _is_of_scope(handle: Any) -> bool:
    return type(getattr(handle.callback, "__self__", None)).__name__ == "CancelScope"


def _describe(timer: Handle) -> str:
    """Name a timer's process and callback, and the coroutines of a task that sleeps on it."""
    names = [repr(timer.context.get(PROCESS)), repr(timer.callback)]
    for task in asyncio.all_tasks():
        if task._fut_waiter is not None and any(task._fut_waiter is each for each in timer.args):
            work = task.get_coro()
            while hasattr(work, "cr_code"):
                names.append(f"{work.cr_code.co_qualname}:{work.cr_frame.f_lineno}")
                work = work.cr_await
    return " > ".join(names)


class RealTimeLoop(Loop):
    """The same with real time and sockets, for stores that have a clock of their own. No two runs are alike."""

    def __init__(self, seed: str) -> None:
        self._began = _monotonic()
        super().__init__(seed)
        self.epoch_s = _time_ns() / 1e9 - self.time()

    def time(self) -> float:
        return _monotonic() - self._began

    monotonic = time

    def _wait(self, until: float) -> None:
        self._at_once = 0
        self._process_events(self._waits.wait(0 if self._ready else max(0.0, until - self.time())))

    def _add_callback(self, handle: asyncio.Handle) -> None:
        """Serve a socket, also for a frozen process: its kernel would."""
        self.call_soon(lambda: handle.cancelled() or handle._run(), context=contextvars.Context())

    def _sock_connect_cb(self, fut: asyncio.Future, sock: Any, address: Any) -> None:
        """Stop watching a connected socket. A dead or frozen process would not, and the loop would spin."""
        super()._sock_connect_cb(fut, sock, address)
        if fut.done() and sock.fileno() >= 0:
            self._remove_writer(sock.fileno())

    def _make_socket_transport(self, *args: Any, **options: Any) -> Any:
        transport = super()._make_socket_transport(*args, **options)
        if (process := PROCESS.get()) is not None:
            process.on_death.append(lambda: transport.is_closing() or transport.abort())
        return transport


def take_over() -> None:
    """Make clocks, randomness and blocking calls follow `Loop.current` while there is one."""
    result = concurrent.futures.Future.result

    def time_ns() -> int:
        loop, process = Loop.current, PROCESS.get()
        if loop is None:
            return _time_ns()
        skew_s = process.skew_s if process is not None else 0.0
        # With one more microsecond, a timer for some millisecond finds that millisecond despite rounding.
        return int(loop.epoch_s * 1e6) * 1_000 + int((loop.time() + skew_s) * 1e9) + 2_000

    def sleep(seconds: float) -> None:
        if (thread := Thread.current()) is not None:
            thread.wake(seconds)
            thread.block()
        elif Loop.current is None:
            _sleep(seconds)

    def wait_for_result(future: concurrent.futures.Future[Any], timeout: float | None = None) -> Any:
        if (thread := Thread.current()) is not None and not future.done():
            future.add_done_callback(lambda _: thread.wake())
            thread.block()
        return result(future, timeout)

    def urandom(count: int) -> bytes:
        return _urandom(count) if Loop.current is None else Loop.current.entropy.randbytes(count)

    os.urandom = random._urandom = urandom
    time.monotonic = lambda: _monotonic() if Loop.current is None else Loop.current.monotonic()
    time.monotonic_ns = lambda: int(time.monotonic() * 1e9)
    time.perf_counter = lambda: _monotonic() if Loop.current is None else Loop.current.time()
    time.time, time.time_ns, time.sleep = lambda: time_ns() / 1e9, time_ns, sleep
    concurrent.futures.Future.result = wait_for_result
    asyncio.tasks._GatheringFuture.__hash__ = lambda _: 1


async def pause(seconds: float) -> None:
    """Let simulated time pass, in the loop or in a thread."""
    if Thread.current() is None:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
    else:
        time.sleep(seconds)  # noqa: ASYNC251  # sleeps: by virtual time


def blocking(work: Any) -> Any:
    """Run a coroutine of a plain function, which never suspends."""
    try:
        work.send(None)
    except StopIteration as ended:
        return ended.value
    raise AssertionError("a plain function has awaited something")


def now() -> float:
    return Loop.current.time()
