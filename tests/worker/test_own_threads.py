"""A plain function does its steps in threads of its own."""

from __future__ import annotations

import threading
import time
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
async def test_threads_that_begin_at_once_share_journal_and_log(ff, kind, monkeypatch) -> None:
    create, both = kind.__init__, threading.Barrier(2)
    monkeypatch.setattr(kind, "__init__", lambda *args: [both.wait(30), create(*args)][1])
    run = await ff.submit(fans_out)
    assert await run.result() == ["A", "B"]
    assert {step.name for step in await run.steps()} == {"work", "work (2)"}
    assert {line.text async for line in Client(ff.backend).run(run.id).log()} == {"a", "b"}


paid: list[int] = []
may_end = threading.Event()


@app.task(retries=1)
def leaves_a_step(ctx: SyncContext, how: str) -> None:
    has_begun = threading.Event()

    def pay() -> None:
        paid.append(1)
        has_begun.set()
        may_end.wait(30)
        time.sleep(0.05)  # sleeps: the fixture's clock must not jump while a thread works

    pool = ThreadPoolExecutor(1)
    paying = pool.submit(ctx.step, "pay", pay)
    pool.shutdown(wait=False)
    if ctx.fencing_token == 1 and has_begun.wait(30):
        ctx.delay(1) if how == "delays" else ctx.step("fail", int, "no number")
    paying.result()


@pytest.mark.parametrize("how", ["fails", "delays"])
def test_a_step_beside_the_end_is_stored(ff, how, monkeypatch) -> None:
    """As in an async task. A shared pool is not joined when the function ends."""
    paid.clear()
    may_end.clear()
    finish = Steps.finish
    monkeypatch.setattr(Steps, "finish", lambda steps: may_end.set() or finish(steps))
    ff.submit(leaves_a_step, how=how).result()
    assert paid == [1]
