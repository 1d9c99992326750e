"""Waits for many results share a bounded number of places."""

from __future__ import annotations

import asyncio

import pytest

import flowfabric
from flowfabric import ResultTimeout, TaskCancelled
from flowfabric.client import result_waits
from tests.client.cutting import cutting
from tests.proxy import until


async def test_further_waits_poll(served, monkeypatch):
    monkeypatch.setattr(result_waits, "WAITS_MAX", 2)
    monkeypatch.setattr(result_waits, "POLL_PAUSE_MIN_S", 0.01)
    async with cutting(served.port) as proxy, flowfabric.connect(proxy.url) as ff:
        runs = await ff.submit_many("count", [{}] * 5)
        waits = [asyncio.create_task(run.result()) for run in runs]
        await until(lambda: proxy.count("wait_ms=30000") == 2, "both places are taken")
        await runs[-1].cancel()
        with pytest.raises(TaskCancelled):
            await waits.pop()
        with pytest.raises(ResultTimeout):
            await runs[0].result(timeout="1ms")
        assert proxy.count("wait_ms=30000") == 2

        waits[0].cancel()
        await runs[1].cancel()
        await until(lambda: proxy.count("wait_ms=30000") == 4, "both places are passed on")
        await asyncio.gather(runs[2].cancel(), runs[3].cancel(), *waits, return_exceptions=True)
