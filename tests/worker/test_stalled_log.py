"""A log that takes no lines, as a full pipe or a paused terminal does, costs no lease."""

from __future__ import annotations

import logging
import threading

import pytest

import flowfabric
from flowfabric import App, Context
from flowfabric.contract.errors import Unavailable
from flowfabric.telemetry import log
from flowfabric.worker import Worker
from flowfabric.worker.leases import UNHEALTHY_AFTER

RENEWALS = 8


class Stalled(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.is_free = threading.Event()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if not self.is_free.wait(20):
            self.lines.append("too late")
            self.is_free.set()
        self.lines.append(record.getMessage())


@pytest.fixture
def stalled():
    logging.getLogger().addHandler(handler := Stalled())
    handler.setLevel(logging.WARNING)
    yield handler
    logging.getLogger().removeHandler(handler)


async def test_renewals_go_on(stalled, monkeypatch) -> None:
    """The renewing thread has lines of its own meanwhile: of the blocked event loop, and of failed renewals."""
    app, renewals = App("stalled"), []

    @app.task(timeout="1m")
    async def talk(ctx: Context) -> None:
        logging.getLogger("app").warning("hello")

    async with flowfabric.connect("sqlite:///:memory:") as client:
        renew = client.stores.lease.renew

        async def count(command):
            renewals.append(command)
            if len(renewals) <= UNHEALTHY_AFTER:
                raise Unavailable("the store is away")
            if len(renewals) == RENEWALS:
                stalled.is_free.set()
            return await renew(command)

        monkeypatch.setattr(client.stores.lease, "renew", count)
        async with Worker(client.stores, app, lease_ttl="300ms", blocked_warning="50ms"):
            await (await client.submit(talk)).result()
    text = "\n".join(stalled.lines)
    assert "too late" not in text
    assert "event_loop_blocked" in text and "lease_unhealthy" in text


def test_a_line_keeps_its_traceback(stalled) -> None:
    with log.without_waiting():
        try:
            raise KeyError("lost")
        except KeyError:
            log.get_logger("flowfabric.test").exception("first")
            log.get_logger("flowfabric.test").warning("second", exc_info=True)
        stalled.is_free.set()
    assert ["KeyError: 'lost'" in line for line in stalled.lines] == [True, True]
