"""A step that has succeeded at a later try stays done when an earlier failure of another step ends the attempt."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from flowfabric import App, Context

app = App("tries")
tries: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    tries.clear()
    return app


async def flaky(name: str, seconds: int = 0) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    tries[name] += 1
    if tries[name] == 1:
        raise ConnectionError


@app.task(retries=1)
async def beside(ctx: Context) -> None:
    first, *_ = await asyncio.gather(
        ctx.step("mail", flaky, "mail"),
        ctx.using(retries=1, backoff="1s").step("charge", flaky, "charge", 1),
        ctx.step("long", asyncio.sleep, 10),
        return_exceptions=True,
    )
    if first is not None:
        raise first


@app.task(retries=1)
async def afterwards(ctx: Context) -> None:
    long = asyncio.ensure_future(ctx.step("long", asyncio.sleep, 10))
    try:
        await ctx.step("mail", flaky, "mail")
    finally:
        await ctx.using(retries=1, backoff="1s").step("charge", flaky, "charge")
        await long


@pytest.mark.parametrize("task", [beside, afterwards])
def test_it_is_paid_once(ff, task) -> None:
    ff.submit(task).result()
    assert tries == {"mail": 2, "charge": 2}
