"""The options, limits and schedule of a task follow its latest live worker."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App
from flowfabric.contract.quota import QuotaById, QuotaChange
from flowfabric.contract.versions import VersionRetire
from flowfabric.contract.worker import TaskRead
from flowfabric.testing import Lab
from flowfabric.worker import Worker, publishing
from tests.backends.test_failovers import go_back
from tests.worker.test_lost_writes import Failover

OLD = {"priority": 1, "max_running": 2, "schedule": "@yearly"}
NEW = {"priority": 7, "max_running": 9, "schedule": "@monthly"}
ROUND_S = publishing.COMPARED_EVERY_S + 1


@pytest.fixture
def flowfabric_app() -> App:
    app = App("other")
    app.task(name="other")(lambda: None)
    return app


async def work() -> None:
    await asyncio.sleep(15)  # sleeps: by virtual time


async def start(ff: Lab, options: dict, instance: str | None = None) -> Worker:
    app = App("shop")
    app.task(name="first")(lambda: None)
    app.task(work, **options)
    await ff.advance(seconds=1)
    await (worker := Worker(ff.backend, app, instance=instance, timers=False)).start()
    return worker


async def read_options(ff: Lab) -> dict:
    return {
        "priority": (await ff.backend.worker.read_task(TaskRead(kind="work"))).priority,
        "max_running": (await ff.backend.quota.describe(QuotaById(quota_id="kind:work"))).max_running,
        "schedule": {each.name: each.expression async for each in ff.client.schedules.list()}.get("work"),
    }


async def test_a_draining_worker_does_not_take_back_a_deploy(ff: Lab) -> None:
    old = await start(ff, OLD)
    await ff.client.submit("work")
    new = await start(ff, NEW)
    assert old.running
    await old.stop()
    assert await read_options(ff) == NEW
    await new.stop()


async def test_nor_does_one_that_reports_a_stuck_task(ff: Lab) -> None:
    old, new = await start(ff, OLD), await start(ff, NEW)
    old._announce()
    for _ in range(20):
        await ff.advance(seconds=5)
        assert await read_options(ff) == NEW
    await asyncio.gather(old.stop(), new.stop())


@pytest.mark.parametrize(
    ("before", "tried"),
    [
        (OLD, NEW),
        (OLD, OLD | {"schedule": None}),
        (OLD | {"schedule": None}, OLD),
        (OLD, NEW | {"name": "renamed", "formerly": "work"}),
    ],
)
async def test_options_come_back_after_a_canary(ff: Lab, before, tried, monkeypatch) -> None:
    monkeypatch.setattr(publishing, "COMPARED_AT_ONCE", 1)
    old = await start(ff, before)
    await ff.advance(seconds=2 * ROUND_S)
    await (await start(ff, tried)).stop()
    assert await read_options(ff) != before
    await ff.advance(seconds=2 * ROUND_S)
    assert await read_options(ff) == before
    await old.stop()


async def test_a_retired_version_gives_way(ff: Lab) -> None:
    old, new = await start(ff, OLD, "a:v-1"), await start(ff, NEW, "b:v-2")
    await ff.backend.worker.retire_version(VersionRetire(version="2"))
    await ff.advance(seconds=ROUND_S)
    assert await read_options(ff) == OLD
    await asyncio.gather(old.stop(), new.stop())


async def test_changes_by_hand_stay(ff: Lab) -> None:
    old, other = await start(ff, OLD), await start(ff, OLD | {"priority": 5})
    await ff.backend.quota.change(QuotaChange(quota_id="kind:work", max_running=30))
    await ff.client.schedules.delete("work")
    await other.stop()
    await ff.advance(seconds=3 * ROUND_S)
    assert await read_options(ff) == OLD | {"max_running": 30, "schedule": None}
    await old.stop()


async def test_a_store_that_has_lost_all_gets_it_again(ff: Lab) -> None:
    empty = ff.backend.writer._connection.serialize()
    worker = await start(ff, NEW)
    await ff.advance(seconds=2 * ROUND_S)
    go_back(ff.backend.writer, empty)
    await ff.advance(seconds=2 * ROUND_S)
    assert await read_options(ff) == NEW
    await worker.stop()


async def test_lost_limits_are_published_again(ff: Lab) -> None:
    await (await start(ff, OLD)).stop()
    await ff.advance(seconds=1)
    Failover(ff.backend.writer, range(1, 2))
    worker = await start(ff, NEW)
    assert await read_options(ff) == NEW | {"max_running": OLD["max_running"]}
    await ff.advance(seconds=ROUND_S)
    assert await read_options(ff) == NEW
    await worker.stop()
