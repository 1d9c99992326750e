"""Calls that look right to a newcomer: each is refused with the right form, and submits nothing."""

from __future__ import annotations

from datetime import UTC, date
from pathlib import Path

import pytest

import flowfabric
from flowfabric import App, BlockingClient, Client, File, Misuse
from flowfabric.worker import Worker

URL = "postgresql://app:secret@db/app"
ORDERS = [{"order": 1}, {"order": 2}]
app = App("newcomer")


@app.task
async def ship(order: int) -> None: ...


async def plain() -> None: ...


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda ff: app.flow(plain), "is no decorator"),
        (lambda ff: app.task("ship"), "@app.task(name='ship')"),
        (lambda ff: app.task(retries=3, retry_on=[OSError])(plain), "categories, not classes"),
        (lambda ff: ff.changes(names="done"), "'done' is none of"),
        (lambda ff: Client(URL), "flowfabric.connect(url)"),
        (lambda ff: BlockingClient(URL), "flowfabric.connect_sync(url)"),
        (lambda ff: flowfabric.connect(Path("work.db")), "a URL as text"),
        (lambda ff: flowfabric.connect_sync(Path("work.db")), "a URL as text"),
        (lambda ff: Worker(URL, app).start(), "Worker(ff.stores, app)"),
        (lambda ff: Worker(ff, app).start(), "Worker(ff.stores, app)"),
        (lambda ff: Worker(ff.stores, ship), "an app or a list of tasks"),
        (lambda ff: Worker(ff.stores, "shop:app"), "an app or a list of tasks"),
        (lambda ff: Worker(ff.stores, [plain]), "plain is no task"),
        (lambda ff: ff.run(ship, 1), "`submit(task, ...)` starts a task"),
        (lambda ff: ff.run(None), "`run.id`"),
        (lambda ff: ff.submit(ship, 1, tags=["urgent"]), 'tags={"shop.name"'),
        (lambda ff: ff.submit_many(ship, [1, 2]), "a dict of its arguments"),
        (lambda ff: ff.submit_many(ship, {"order": 1}), "a dict of its arguments"),
        (lambda ff: ff.submit_many("route", [("US", "DE")]), "a dict of its arguments"),
        (lambda ff: ff.submit_many(ship, ORDERS, keys="ab"), "a key for each run"),
        (lambda ff: ff.submit_many(ship, ORDERS, keys=[1, 2]), "a key is text"),
        (lambda ff: ff.submit(app.workflow("all").add(ship, 1), tags=["urgent"]), 'tags={"shop.name"'),
        (
            lambda ff: ff.schedules.set(ship.using(tags=["urgent"]), "@daily", arguments=ORDERS[0]),
            'tags={"shop.name"',
        ),
        (lambda ff: ff.schedules.set("report", "@daily", timezone=UTC), "timezone takes a name"),
        (lambda ff: ff.budgets.set("openai", 100), "hard names each amount"),
        (lambda ff: ff.budgets.set("openai", {"tokens": 100}, soft=0.8), "soft names each amount"),
        (lambda ff: ff.budgets.set("openai", {"tokens": 100}, reset=None), "reset is a length of time"),
        (lambda ff: ff.budgets.report("openai", 5), "usage names each amount"),
        (lambda ff: anext(ff.list(created_from="2026-01-01")), "created_from is a datetime"),
        (lambda ff: anext(ff.list(created_before=date(2026, 1, 1))), "created_before is a datetime"),
        (lambda ff: File("report.pdf"), "File.at(path)"),
    ],
)
async def test_the_refusal_shows_the_right_call(mistake, advice: str) -> None:
    async with flowfabric.connect("sqlite:///:memory:") as ff:
        with pytest.raises(Misuse) as refused:
            await mistake(ff)
        assert [each async for each in ff.list()] == []
    assert advice in refused.value.message
    assert "secret" not in refused.value.message


def test_a_client_that_was_not_opened() -> None:
    with pytest.raises(AttributeError, match="submit: this client is not open yet"):
        flowfabric.connect("sqlite:///:memory:").submit(ship, 1)
    with pytest.raises(TypeError, match="connect_sync"), flowfabric.connect("sqlite:///:memory:"):
        pass
