"""A signal that a worker cannot read, and has not asked for, does not keep it from ending its attempt."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from flowfabric import App, Context
from tests.payloads.conftest import STORES, working
from tests.worker.rig import until


def fail() -> None:
    raise ConnectionError("no answer")


def take_back() -> None: ...


@pytest.mark.parametrize("end", ["fails", "begins anew"])
@pytest.mark.parametrize("name", STORES)
async def test_the_attempt_is_reported(name: str, end: str, folder: Path, tmp_path: Path) -> None:
    app, is_running, is_signalled = App("shop"), asyncio.Event(), asyncio.Event()

    @app.task
    async def helper() -> None: ...

    @app.task(retries=1, backoff="1h")
    async def order(ctx: Context) -> None:
        await ctx.call(helper)
        is_running.set()
        await is_signalled.wait()
        if end == "begins anew":
            await ctx.begin_anew()
        await ctx.undo("book", take_back)
        try:
            await ctx.step("book", fail)
        finally:  # the failure is stored, and has to be forgotten for the retry
            await ctx.step("tidy", take_back)

    async with working(STORES[name](tmp_path), app, tmp_path) as ff:
        run = await ff.submit(order)
        await is_running.wait()
        await run.signal("later", "x" * 2_000_000)
        (value,) = (path for path in folder.rglob("*") if path.stat().st_size > 1_000_000)
        value.unlink()
        is_signalled.set()

        async def is_delayed() -> bool:  # for its retry, or for a worker that finds the value
            return await run.state() == "delayed"

        await until(is_delayed)
        assert (await run.describe()).retry_count == (end == "fails")
