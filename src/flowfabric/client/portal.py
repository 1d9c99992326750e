"""A background thread with its own event loop, for calling coroutines from ordinary threads.

Callers block until their coroutine is done; the loop never blocks on them, so callers on other event loops cannot
deadlock with it. A call from the portal's own thread could, and is refused.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from flowfabric.client.greenlets import keep_loop_to_itself
from flowfabric.contract.errors import Misuse
from flowfabric.deadlines import drop_error

STOP_TIMEOUT_S: Final = 10.0

Result = TypeVar("Result")


def _run_aside(
    in_executor: Callable[..., asyncio.Future[Any]], executor: object, work: Callable[..., Any], *args: Any
) -> asyncio.Future[Any]:
    """Run blocking work in a pool, or on the loop once the main thread has ended: Python shuts all pools down then."""
    try:
        return in_executor(executor, work, *args)
    except RuntimeError as error:
        if "shutdown" not in str(error):  # work for which no thread can start stays queued
            raise
    done = asyncio.get_running_loop().create_future()
    try:
        done.set_result(work(*args))
    except Exception as error:
        done.set_exception(error)
    return done


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """A client may stay open until its program ends."""
    if not sys.is_finalizing():
        loop.default_exception_handler(context)


class Portal:
    """One thread running one event loop until `stop`."""

    def __init__(self, name: str = "flowfabric-client") -> None:
        self._loop: asyncio.AbstractEventLoop = asyncio.new_event_loop()
        self._loop.run_in_executor = partial(_run_aside, self._loop.run_in_executor)  # pyright: ignore[reportAttributeAccessIssue]
        self._loop.set_exception_handler(_report)
        self._stopped: bool = False
        # Whatever is scheduled under it before `stop` is seen, and cancelled, by the loop's last round.
        # Reentrant, because the garbage collector may close an iteration while this thread holds it.
        self._scheduling: threading.RLock = threading.RLock()
        self.pid: Final = os.getpid()
        # A daemon, so that a program that forgets to close its client can still end.
        self._thread: threading.Thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        keep_loop_to_itself()
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._finish()

    def _finish(self) -> None:
        tasks = asyncio.all_tasks(self._loop)
        for task in tasks:
            task.cancel()
        self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        with suppress(RuntimeError):  # Python 3.12 starts no thread for an exit handler
            self._loop.run_until_complete(self._loop.shutdown_default_executor())
        self._loop.close()

    def call(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the portal's loop and return its result, or raise what it raised.

        An interrupt of the waiting thread cancels the coroutine. Raises: `Misuse` from the portal's own thread.
        """
        # No future: a signal handler may interrupt this thread while it holds a future's lock, which the loop needs.
        is_running = threading.Lock()
        is_running.acquire()
        started: list[asyncio.Task[Result]] = []

        def start() -> None:
            started.append(task := self._loop.create_task(work))
            task.add_done_callback(drop_error)
            task.add_done_callback(lambda _: is_running.release())

        try:
            if problem := self._schedule(start):
                work.close()
                raise Misuse(problem)
            is_running.acquire()
        except BaseException:
            self._schedule(lambda: started and started[0].cancel())
            raise
        if started[0].cancelled():
            raise Misuse("this client was closed during the call")
        return started.pop().result()

    def _schedule(self, callback: Callable[[], object]) -> str | None:
        """Have the loop call a function, or return why it cannot."""
        if (problem := self._problem()) is None:
            with self._scheduling:
                if (problem := self._problem()) is None:
                    self._loop.call_soon_threadsafe(callback)
        return problem

    def _problem(self) -> str | None:
        if self.pid != os.getpid():
            return "this client was opened before the process forked: open one after the fork"
        if sys.is_finalizing():
            return "Python is shutting down and has stopped the client's thread: make this call earlier"
        if threading.get_ident() == self._thread.ident:
            return "a blocking call from the client's own event loop would wait for itself: use the async client there"
        return "this client is closed" if self._stopped else None

    def iterate(self, items: AsyncIterator[Result]) -> Generator[Result]:
        """Yield what an asynchronous generator yields, blocking for each; closing this one closes that one."""
        step: asyncio.Task[Any] | None = None

        async def following() -> Result:
            nonlocal step
            step = asyncio.current_task()
            return await anext(items)

        async def close() -> None:
            if step is not None and not step.done():  # the waiting thread was interrupted
                if not step.cancelling():
                    step.cancel()
                await asyncio.wait((step,))
            if isinstance(items, AsyncGenerator):
                await items.aclose()

        try:
            while True:
                try:
                    item = self.call(following())
                except StopAsyncIteration:
                    return
                yield item
        finally:
            if self._problem() is None:
                with suppress(Misuse):
                    self.call(close())

    def stop_after(self, last: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run a last coroutine, then stop. It does not wait, so the garbage collector may call it in any thread."""
        if not self._stopped and self.pid == os.getpid():
            asyncio.run_coroutine_threadsafe(last(), self._loop).add_done_callback(
                lambda _: self._loop.call_soon_threadsafe(self.stop)
            )

    def stop(self) -> None:
        """Cancel what is running, end the loop and its thread. Stopping twice is stopping once."""
        with self._scheduling:
            if self._stopped or self.pid != os.getpid():
                return
            self._stopped = True
            self._loop.call_soon_threadsafe(self._loop.stop)
        if threading.get_ident() != self._thread.ident:
            self._thread.join(STOP_TIMEOUT_S)
