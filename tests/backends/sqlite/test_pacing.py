"""Threads that compute hold up neither a write nor a read for long."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from flowfabric import backends
from tests.valkey.servers import eventually


@contextmanager
def computing(interval_s: float):
    is_over, usual_s = threading.Event(), sys.getswitchinterval()

    def compute() -> None:
        while not is_over.is_set():
            pass

    with ThreadPoolExecutor(2) as pool:
        try:
            sys.setswitchinterval(interval_s)
            for _ in range(2):
                pool.submit(compute)
            yield
        finally:
            is_over.set()
            sys.setswitchinterval(usual_s)


@pytest.mark.parametrize("way", ["write", "read"])
async def test_a_late_transaction_gets_short_turns(tmp_path, way: str) -> None:
    """The program has its own interval back afterwards."""
    store = await backends.connect(f"sqlite:///{tmp_path}/work.db")

    def wait_for_short_turns(snapshot) -> float:
        until = time.monotonic() + 20
        while sys.getswitchinterval() > 0.001 and time.monotonic() < until:
            snapshot.first("SELECT 1")
        return sys.getswitchinterval()

    with computing(0.007):
        own_s = sys.getswitchinterval()
        try:
            run = store.writer.write if way == "write" else store.readers.read
            assert await run(wait_for_short_turns) < 0.001
            # The pacer's next look comes soon, also without another transaction.
            await asyncio.to_thread(eventually, lambda: sys.getswitchinterval() == own_s, "it is back")
        finally:
            await store.close()
    assert not store.writer.pacer._thread.is_alive()
