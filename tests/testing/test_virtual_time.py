"""The virtual clock stands still until the results of threads have arrived."""

from __future__ import annotations

import asyncio
import threading

import anyio.to_thread

from flowfabric.virtual_time import VirtualLoop


def test_a_thread_that_ends_while_the_loop_looks_for_threads_is_awaited() -> None:
    """Its result comes after the loop has polled its sockets, and the thread no longer counts as busy."""
    may_end = threading.Event()

    class Overtaken(VirtualLoop):
        def _has_threads_of_anyio(self) -> bool:
            may_end.set()
            for thread in threading.enumerate():
                if getattr(thread, "loop", None) is self:
                    thread.queue.join()
            return super()._has_threads_of_anyio()

    async def main() -> bool:
        working = asyncio.create_task(anyio.to_thread.run_sync(may_end.wait))
        await loop.wait_idle()
        return working.done()

    loop = Overtaken(lambda _: None)
    try:
        assert loop.run_until_complete(main())
    finally:
        loop.close()
