"""An open wait costs little while its handler's suspension is held up."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from flowfabric import App
from flowfabric.contract.conditions import TimeoutOnly
from flowfabric.contract.suspension import SuspensionReason
from flowfabric.worker.replay.open_waits import OpenWait, OpenWaits

app = App("waits")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def count_looks() -> int:
    looks: list[None] = []
    waits = OpenWaits(SimpleNamespace(run=None, running=1, finished=None))
    nearly_over = OpenWait("nap", TimeoutOnly(), SuspensionReason.WAITING_FOR_SIGNAL, 0, look_after_s=0.001)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(waits.until_suspended(nearly_over, lambda: bool(looks.append(None))), 1)
    return len(looks)


def test_a_wait_that_is_nearly_over_does_not_spin(ff) -> None:
    run = ff.submit(count_looks)
    ff.advance(seconds=2)
    assert 1 < run.result() <= 21
