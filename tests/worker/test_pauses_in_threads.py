"""A pause in one thread or branch of a plain function reaches the others."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import App, Context, SyncContext

app = App("pausing")
paid: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


@app.task
def delays_beside_a_wait(ctx: SyncContext) -> None:
    if ctx.is_resumed:
        return
    has_begun, has_paused = threading.Event(), threading.Event()

    async def until_it_waits() -> None:
        while not ctx._run.steps.waits.is_working:  # noqa: ASYNC110
            await asyncio.sleep(0)

    with ThreadPoolExecutor() as pool:
        pool.submit(ctx.step, "work", lambda: has_begun.set() or has_paused.wait())
        has_begun.wait()
        pool.submit(ctx.wait_for_signal, "answer")
        asyncio.run_coroutine_threadsafe(until_it_waits(), ctx._run.loop).result()
        try:
            ctx.delay("1m")
        finally:
            has_paused.set()


@pytest.mark.timeout(20)
async def test_a_thread_that_waits_gets_the_pause(ff) -> None:
    await (await ff.submit(delays_beside_a_wait)).result()


@app.task
def delays_in_a_race(ctx: SyncContext) -> None:
    async def pay() -> None:
        paid.append("begun")
        await asyncio.sleep(0.05)  # sleeps: by virtual time

    async def delay(inner: Context) -> None:
        await inner.step("first", asyncio.sleep, 0.01)
        await (inner.wait_for_signal("never") if inner.is_resumed else inner.delay("1m"))

    ctx.first("race", paid=lambda inner: inner.step("pay", pay), delayed=delay)


async def test_a_pause_in_a_race_cuts_no_step(ff) -> None:
    await (await ff.submit(delays_in_a_race)).result()
    assert paid == ["begun"]
