"""Commands and workers run on uvloop where it is installed. Only `make lowest` installs it."""

from __future__ import annotations

import asyncio
import signal

import anyio
import pytest

from flowfabric import App, Client, Context
from flowfabric.worker import Worker
from flowfabric.worker.entry import MISUSE, run_to_end
from tests.worker.rig import opened

uvloop = pytest.importorskip("uvloop")
app = App("fast")


@app.task
async def choose(ctx: Context) -> str:
    with anyio.move_on_after(0.01):
        await ctx.step("slow in a scope", asyncio.Event().wait)
    try:
        async with asyncio.timeout(0.01):
            return await ctx.step("slow", asyncio.Event().wait)
    except TimeoutError:
        await ctx.sleep("nap", "50ms")
        return "late" if ctx.is_resumed else "not started again"


def test_a_time_limit_decides_as_before() -> None:
    async def main() -> str:
        async with opened() as (_, backend), Worker(backend, app):
            run = await Client(backend).submit(choose)
            return await run.result(timeout=20)

    assert uvloop.run(main()) == "late"


@app.task
async def calls_beside_a_step(ctx: Context) -> str:
    busy = asyncio.ensure_future(ctx.step("busy", asyncio.Event().wait))
    async with asyncio.timeout(20):
        found = await ctx.call(choose)
    busy.cancel()
    return found


def test_a_call_ends_beside_a_step() -> None:
    async def main() -> str:
        async with opened() as (_, backend), Worker(backend, app):
            return await (await Client(backend).submit(calls_beside_a_step)).result(timeout=30)

    assert uvloop.run(main()) == "late"


def test_a_worker_leaves_no_signal_ignored() -> None:
    """uvloop does not reveal the program's own handler, so the signal gets its default action back."""

    async def main() -> object:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
        async with opened() as (_, backend):
            worker = Worker(backend, app)
            worker.request_stop()
            await worker.run(handle_signals=True)
        return signal.getsignal(signal.SIGTERM)

    assert uvloop.run(main()) is signal.SIG_DFL


def test_a_variable_chooses_the_loop(monkeypatch, capsys) -> None:
    async def is_fast() -> bool:
        return isinstance(asyncio.get_running_loop(), uvloop.Loop)

    for name, expected in (("", True), ("auto", True), (" AsyncIO ", False)):
        monkeypatch.setenv("FLOWFABRIC_EVENT_LOOP", name)
        assert run_to_end(is_fast) == expected
    monkeypatch.setenv("FLOWFABRIC_EVENT_LOOP", "trio")
    assert run_to_end(is_fast) == MISUSE
    assert "FLOWFABRIC_EVENT_LOOP is" in capsys.readouterr().err
