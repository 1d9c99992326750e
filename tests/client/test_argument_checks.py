"""Calls that look right to a newcomer: each is refused with the right form, and submits nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

import flowfabric
from flowfabric import App, BlockingClient, Client, Misuse
from flowfabric.worker import Worker

URL = "postgresql://app:secret@db/app"
app = App("newcomer")


@app.task
async def ship(order: int) -> None: ...


async def plain() -> None: ...


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda ff: app.flow(plain), "is no decorator"),
        (lambda ff: app.task("ship"), "@app.task(name='ship')"),
        (lambda ff: Client(URL), "flowfabric.connect(url)"),
        (lambda ff: BlockingClient(URL), "flowfabric.connect_sync(url)"),
        (lambda ff: flowfabric.connect(Path("work.db")), "a URL as text"),
        (lambda ff: flowfabric.connect_sync(Path("work.db")), "a URL as text"),
        (lambda ff: Worker(URL, app), "Worker(ff.stores, app)"),
        (lambda ff: Worker(ff, app), "Worker(ff.stores, app)"),
        (lambda ff: Worker(ff.stores, ship), "an app or a list of tasks"),
        (lambda ff: Worker(ff.stores, "shop:app"), "an app or a list of tasks"),
        (lambda ff: Worker(ff.stores, [plain]), "plain is no task"),
        (lambda ff: ff.run(ship, 1), "`submit(task, ...)` starts a task"),
        (lambda ff: ff.run(None), "`run.id`"),
        (lambda ff: ff.submit(ship, 1, tags=["urgent"]), 'tags={"shop.name"'),
        (lambda ff: ff.submit_many(ship, [1, 2]), "a dict of its arguments"),
        (lambda ff: ff.submit_many(ship, {"order": 1}), "a dict of its arguments"),
        (lambda ff: ff.submit_many("route", [("US", "DE")]), "a dict of its arguments"),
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
