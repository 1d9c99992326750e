"""Threads of a plain function that use its context first at the same moment share one journal and one log."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import App, Client, SyncContext
from flowfabric.worker.steps import Steps
from flowfabric.worker.task_output import LogLines

app = App("threads")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
def fans_out(ctx: SyncContext) -> list[str]:
    def work(text: str) -> str:
        ctx.log.info(text)
        return ctx.step(ctx.unique_name("work"), str.upper, text)

    with ThreadPoolExecutor(2) as pool:
        return [*pool.map(work, "ab")]


@pytest.mark.parametrize("kind", [Steps, LogLines])
async def test_nothing_is_lost(ff, kind, monkeypatch) -> None:
    create, both = kind.__init__, threading.Barrier(2)
    monkeypatch.setattr(kind, "__init__", lambda *args: [both.wait(30), create(*args)][1])
    run = await ff.submit(fans_out)
    assert await run.result() == ["A", "B"]
    assert {step.name for step in await run.steps()} == {"work", "work (2)"}
    assert {line.text async for line in Client(ff.backend).run(run.id).log()} == {"a", "b"}
