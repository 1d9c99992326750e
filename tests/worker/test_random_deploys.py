"""Deploys change a task's limits under a backlog. The latest ones hold for all of its runs, and no run with room waits.

`FLOWFABRIC_DEPLOY_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from flowfabric import App
from flowfabric.backends.composed.limits import admission, gates, implied
from flowfabric.contract.quota import QuotaList
from flowfabric.testing import Lab
from flowfabric.worker import Worker
from tests.worker.test_publishing import flowfabric_app  # noqa: F401 -- a fixture

SEEDS = int(os.environ.get("FLOWFABRIC_DEPLOY_SEEDS", "4"))
RUNS, WORK_S, SLOTS = 12, 2, 6


async def pause(seconds: float) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time


def draw_limits(chance: random.Random) -> dict:
    limits = chance.choice([{}, {"max_running": 1}, {"max_running": 2}, {"rate": "1/h"}, {"run_rate": "2/h"}])
    return limits | ({"per": chance.choice(["tenant", "region"])} if limits and chance.random() < 0.5 else {})


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_the_latest_limits_hold(ff: Lab, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    began, loop = time.monotonic(), asyncio.get_running_loop()
    monkeypatch.setattr(gates, "time", clock := SimpleNamespace(monotonic=lambda: began + loop.time()))
    for module in (admission, implied):
        monkeypatch.setattr(module, "time", clock)
    chance, running, arguments = random.Random(seed), [], {}

    async def work(tenant: int, region: int) -> None:
        running.append(own := {"tenant": tenant, "region": region})
        await pause(WORK_S)
        running.remove(own)

    deploys = [draw_limits(chance) for _ in range(chance.randint(2, 3))]
    while "max_running" not in deploys[-1]:
        deploys.append(draw_limits(chance))
    old = None
    for limits in deploys:
        app = App("shop")
        task = app.task(work, **limits)
        await (worker := Worker(ff.backend, app, concurrency=SLOTS)).start()
        if old is not None:
            await old.stop()
        old = worker
        for number in range(RUNS * (limits is not deploys[-1])):
            values = {"tenant": number % 2, "region": 10 + number % 3}
            arguments[(await ff.client.submit(chance.choice([task, "work"]), **values)).id] = values
        await pause(chance.choice([1, 3]))

    per, most = limits.get("per"), limits["max_running"]
    await pause(WORK_S + 0.37)
    while left := [each async for each in ff.client.list(kind="work") if each.public_state != "completed"]:
        inputs = [arguments[each.execution_id] for each in left]
        room = sum(min(most, count) for count in Counter(each.get(per) for each in inputs).values())
        assert len(running) == min(room, SLOTS), deploys
        assert max(Counter(each.get(per) for each in running).values()) <= most, deploys
        await pause(3 * WORK_S)
    await worker.stop()
    assert not any(each.running for each in (await ff.backend.quota.list(QuotaList())).quotas)
    assert not (await ff.backend.maintenance.fsck()).findings
