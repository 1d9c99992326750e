"""Threads for plain functions: daemons, so that one that never returns cannot hold up the end of the process.

At most `size` functions run at once; the worker never hands in more than it has slots. Context variables travel along.
A function that forks comes out of its thread twice: the child ends there, as a program does at its end.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import queue
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from flowfabric.contract.errors import Misuse
from flowfabric.deadlines import drop_error
from flowfabric.telemetry import log
from flowfabric.virtual_time import note_work

_LOG: Final = log.get_logger("flowfabric.worker")

Value = TypeVar("Value")
_Job = tuple[contextvars.Context, Callable[[], Any], asyncio.AbstractEventLoop, "asyncio.Future[Outcome]"]


class Outcome(NamedTuple):
    """The end of a function in a thread: a value, or an error."""

    value: Any
    error: BaseException | None


class HandlerThreads:
    """A bounded set of daemon threads, started when they are first needed."""

    def __init__(self, size: int, name: str) -> None:
        self._size = size
        self._name = name
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._started = 0
        self._idle = 0
        self._lock = threading.Lock()

    def run(self, function: Callable[[], Any]) -> asyncio.Future[Outcome]:
        """Run a function in a thread; the future gives its outcome in the calling event loop."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[Outcome] = loop.create_future()
        with self._lock:
            if self._idle > 0:
                self._idle -= 1
            elif self._started < self._size:
                name = f"{self._name}-{self._started + 1}"
                threading.Thread(target=self._work, name=name, daemon=True).start()
                self._started += 1
        note_work(done, takes_time=True)
        self._jobs.put((contextvars.copy_context(), function, loop, done))
        return done

    def resize(self, change: int) -> None:
        """Allow more functions at once, or fewer again; threads that exist stay."""
        with self._lock:
            self._size += change

    def close(self) -> None:
        """Let the threads end once they have nothing left to do."""
        for _ in range(self._started):
            self._jobs.put(None)

    def _work(self) -> None:
        while True:
            job = self._jobs.get()
            if job is None:
                return
            context, function, loop, done = job
            process = os.getpid()
            try:
                outcome = Outcome(context.run(function), None)
            except BaseException as error:  # noqa: BLE001, RUF100 -- everything belongs to the caller
                outcome = Outcome(None, error)
            if os.getpid() != process:
                end_process(outcome.error)
            with self._lock:
                self._idle += 1
            try:
                loop.call_soon_threadsafe(_deliver, done, outcome)
            except RuntimeError:  # the loop is closed
                return
            del job, context, function, loop, done, outcome


class StepThread(Generic[Value]):
    """A plain function of an async handler, in a thread of the event loop's executor."""

    def __init__(self, function: Callable[[], Value]) -> None:
        self._start: Final = threading.Lock()
        """Taken by the thread, or by a cancel that comes first."""
        self.future: asyncio.Future[Value] = asyncio.ensure_future(asyncio.to_thread(self._call, function))
        # After a cancel nothing awaits it, and asyncio would log its error as a bug.
        self.future.add_done_callback(drop_error)

    async def result(self) -> Value:
        """Wait for the function. A cancel stops it only while it waits for a thread."""
        try:
            return await asyncio.shield(self.future)
        except asyncio.CancelledError:
            if self._start.acquire(blocking=False):
                self.future.cancel()
            raise
        except Exception:
            del self.future  # it would be a cycle with the error's frames
            raise

    def _call(self, function: Callable[[], Value]) -> Value:
        if not self._start.acquire(blocking=False):
            raise asyncio.CancelledError
        try:
            return function()
        except StopIteration as error:  # a future cannot carry it, and would never end
            raise RuntimeError("the function raised StopIteration") from error
        except (SystemExit, KeyboardInterrupt) as error:  # asyncio would end the event loop
            raise BaseExceptionGroup("the function exits", [error]) from None


def warn_if_threads_inherit() -> None:
    """Warn if new threads copy the current context: a pool's thread then stays in the run that first used it."""
    if getattr(sys.flags, "thread_inherit_context", False):
        _LOG.warning(
            "threads_inherit_context",
            hint="in a thread of a pool, current_context() and print can belong to another run: "
            "set PYTHON_THREAD_INHERIT_CONTEXT=0",
        )


def refuse_green_threads() -> None:
    """Refuse a process in which no thread could renew leases, and warn of patches that can stop threads."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    remedy = "patch only in the web server's own module, and import nothing that patches, such as grequests"
    if (gevent and gevent.is_module_patched("threading")) or (
        eventlet and eventlet.is_monkey_patched("thread")
    ):
        raise Misuse(f"a worker needs real threads, and gevent or eventlet has replaced them: {remedy}")
    if gevent and gevent.is_module_patched("queue"):
        _LOG.warning("patched_by_gevent", hint=f"this worker can hang: {remedy}")


def _deliver(done: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not done.done():
        done.set_result(outcome)


def end_process(error: BaseException | None) -> NoReturn:
    """End a forked process whose function returned or raised: the rest of its stack belongs to its parent."""
    code = 0
    if isinstance(error, SystemExit):
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
        if isinstance(error.code, str):
            print(error.code, file=sys.stderr)
    elif error is not None:
        code = 1
        traceback.print_exception(error)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code & 0xFF)
