"""The virtual clock stands still until the results of threads have arrived."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future

import anyio.to_thread
import pytest

from flowfabric.virtual_time import VirtualLoop

WAYS = {
    "anyio": anyio.to_thread.run_sync,
    "own limiter": lambda function: anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1)),
}


def new_loop() -> VirtualLoop:
    return VirtualLoop(lambda _: None)


async def is_awaited(way: str) -> bool:
    """Whether the loop is idle only after a thread has ended; a timer ends it, and fires only while threads work."""
    loop, may_end = asyncio.get_running_loop(), threading.Event()
    loop.call_later(0.01, may_end.set)
    working = asyncio.create_task(WAYS[way](may_end.wait))
    await loop.wait_idle()
    may_end.set()
    return working.done()


@pytest.mark.parametrize("way", WAYS)
def test_a_thread_is_awaited(way: str) -> None:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(is_awaited(way))
        assert runner.run(is_awaited(way))


@pytest.mark.timeout(30)
def test_a_thread_of_an_earlier_test_is_not_awaited() -> None:
    """Once its work is over, it may serve this test."""
    may_end, threads = threading.Event(), Future()

    def hang() -> None:
        threads.set_result(threading.current_thread())
        may_end.wait()

    async def abandon() -> None:
        working = asyncio.create_task(anyio.to_thread.run_sync(hang, abandon_on_cancel=True))
        await asyncio.wrap_future(threads)
        working.cancel()

    try:
        asyncio.run(abandon())
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(runner.get_loop().wait_idle())
            may_end.set()
            if not hasattr(threads.result(), "loop"):  # older versions end it with its loop
                threads.result().queue.join()
            runner.run(runner.get_loop().wait_idle())
            assert runner.run(is_awaited("anyio"))
    finally:
        may_end.set()


@pytest.mark.timeout(30)
def test_a_thread_that_ends_while_the_loop_looks_for_threads_is_awaited() -> None:
    """Its result comes after the loop has polled its sockets, and the thread no longer counts as busy."""
    may_end, threads = threading.Event(), Future()

    def work() -> None:
        threads.set_result(threading.current_thread())
        may_end.wait()

    class Overtaken(VirtualLoop):
        def _has_threads_of_anyio(self) -> bool:
            if not may_end.is_set():
                # Join no other thread's queue: older versions leave the order to stop unfinished.
                thread = threads.result()
                may_end.set()
                thread.queue.join()
            return super()._has_threads_of_anyio()

    async def main() -> bool:
        working = asyncio.create_task(anyio.to_thread.run_sync(work))
        await asyncio.get_running_loop().wait_idle()
        return working.done()

    with asyncio.Runner(loop_factory=lambda: Overtaken(lambda _: None)) as runner:
        assert runner.run(main())


@pytest.mark.parametrize("start_s", [0.1, 1e7])
@pytest.mark.parametrize("rest_s", [1e-20, 1e-9, 1e-6])
def test_a_wait_for_a_rounding_error_takes_time(start_s: float, rest_s: float) -> None:
    """A rate limiter sleeps again until the clock shows that the rest has passed."""

    async def measure() -> float:
        loop = asyncio.get_running_loop()
        loop.move_to(start_s)
        await asyncio.sleep(rest_s)  # sleeps: by virtual time
        return loop.time() - start_s

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert 0 < runner.run(measure()) < 1e-5


@pytest.mark.parametrize("rest_s", [1e-9, 1e-6, 9e-6])
def test_a_loop_is_not_idle_before_a_timer_that_counts_as_due(rest_s: float) -> None:
    """Else `ff.advance` would jump past the timers that follow from it."""

    async def main() -> bool:
        sleeping = asyncio.create_task(asyncio.sleep(rest_s))  # sleeps: by virtual time
        await asyncio.get_running_loop().wait_idle()
        return sleeping.done()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(main())
