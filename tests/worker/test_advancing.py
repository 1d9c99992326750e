"""`advance` of tests: what workers do meanwhile is done before the clock moves on."""

from __future__ import annotations

import asyncio
import time

from flowfabric import App, Context
from flowfabric.testing import embedded
from flowfabric.worker import Worker

app = App("advancing")
started = asyncio.Event()


@app.task(retries=5)
async def flaky(ctx: Context) -> int:
    await asyncio.sleep(0.02)  # sleeps: as any call to another service would take its time
    if ctx.attempt < 4:
        raise ConnectionError("not yet")
    return ctx.attempt


@app.task
async def naps(ctx: Context) -> str:
    await asyncio.sleep(0.02)  # sleeps: as above
    await ctx.sleep("first", "1d")
    await ctx.sleep("second", "1d")
    return "awake"


@app.task
async def blocked(ctx: Context) -> None:
    started.set()
    await asyncio.Event().wait()


async def test_all_that_is_due_has_happened() -> None:
    """Retries and sleeps follow each other, however long attempts take; nobody has to wait before or after."""
    async with embedded() as ff, Worker(ff.backend, app):
        retried, slept = await ff.client.submit(flaky), await ff.client.submit(naps)
        await ff.advance(days=3)
        assert [(await run.state()).value for run in (retried, slept)] == ["completed", "completed"]
        assert len(await retried.attempts()) == 5


async def test_who_waits_for_something_else_is_not_waited_for() -> None:
    """A handler of which nothing is heard holds the clock up for a moment, and not at each of many timers."""
    async with embedded() as ff, Worker(ff.backend, app, drain_timeout=0):
        run = await ff.client.submit(blocked)
        await ff.client.schedules.set("nobody", "1m")
        since = time.monotonic()
        await ff.advance(hours=1)
        assert time.monotonic() - since < 20
        assert started.is_set() and (await run.state()).value == "active"


async def test_the_clock_stops_where_a_rate_has_room() -> None:
    rated, minutes = App("rated"), []

    @rated.task(rate="1/m")
    async def note() -> None:
        minutes.append((ff.clock.now_ms() - began_ms) // 60_000)

    async with embedded() as ff, Worker(ff.backend, rated):
        began_ms = ff.clock.now_ms()
        for _ in range(12):
            await ff.client.submit(note)
        await ff.advance(minutes=10)
        assert minutes == list(range(10))
