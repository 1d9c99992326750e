"""Reads in a process that has reached its limit of threads."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from flowfabric import backends
from flowfabric.backends.sqlite.readers import THREADS_MAX
from flowfabric.contract.errors import Unavailable


async def test_they_share_the_threads_that_exist_and_recover(tmp_path) -> None:
    store = await backends.connect(f"sqlite:///{tmp_path}/work.db")
    no_thread = patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread"))

    def read():
        return store.readers.read(lambda snapshot: snapshot.first("SELECT 1")[0])

    try:
        for _ in range(THREADS_MAX):
            with no_thread, pytest.raises(Unavailable, match="no thread"):
                await read()
        assert await read() == 1
        with no_thread:
            assert await asyncio.gather(*(read() for _ in range(9))) == [1] * 9
    finally:
        await store.close()
