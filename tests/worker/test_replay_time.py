"""The replay of unchanged code waits for nothing, however long its history is. Time is virtual."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Context, SignalTimeout, SyncContext, distinct
from flowfabric.worker.replay.sequencer import Sequencer

app = App("replayed")


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def work(*_) -> None:
    await asyncio.sleep(1)  # sleeps: by virtual time


@app.task
async def rest(ctx: Context, seconds: int) -> None:
    await ctx.sleep("rest", seconds)


async def nest(ctx, name):
    await ctx.step(f"inner {name}", work)


async def call_back(ctx, name):
    await (await ctx.callback(name, timeout=60)).wait()


def fail_once(ctx, name) -> None:
    if ctx.attempt == int(name):
        raise ConnectionError


async def clean_up(ctx, name):
    try:
        await ctx.step(name, fail_once, ctx, name)
    except Exception:
        await ctx.step(f"apologise {name}", work)
        raise


async def nest_and_fail(ctx, name):
    await work()
    await nest(ctx, name)
    fail_once(ctx, name)


WAYS = {
    "inner step of a failed one": lambda ctx, name: ctx.step(name, nest_and_fail, ctx, name),
    "cleanup of a failed attempt": clean_up,
    "inbox": lambda ctx, name: ctx.inbox("user").get(timeout=60),
    "signal": lambda ctx, name: ctx.wait_for_signal(name, timeout=60),
    "links": lambda ctx, name: ctx.wait_for_signal(
        name, signers=distinct(1, people=["anna", "ben"], tell=work), timeout=60
    ),
    "callback": call_back,
    "sleep": lambda ctx, name: ctx.sleep(name, 60),
    "call": lambda ctx, name: ctx.call(rest, seconds=60),
    "lost call": lambda ctx, name: ctx.first(
        f"first {name}", call=ctx.call(rest, seconds=600 + int(name)), late=ctx.sleep(name, 60)
    ),
    "inner step": lambda ctx, name: ctx.step(name, nest, ctx, name),
}


@app.task(retries=3)
async def chat(ctx: Context, way: str) -> None:
    for number in range(3):
        await asyncio.gather(ctx.step(f"a {number}", work), ctx.step(f"b {number}", work))
        with suppress(SignalTimeout):
            await WAYS[way](ctx, str(number))
    await ctx.sleep("end", 60)


@app.task(retries=3)
def plain_chat(ctx: SyncContext, way: str) -> None:
    for name in "012":
        with suppress(SignalTimeout):
            ctx.inbox("user").get(timeout=60)
        try:
            ctx.step(name, fail_once, ctx, name)
        except Exception:
            ctx.step(f"apologise {name}", str)
            raise


@pytest.mark.parametrize("way", [*WAYS, "plain"])
def test_no_request_is_awaited_in_vain(ff, monkeypatch, way) -> None:
    in_vain_s = []

    async def wait(self, seconds, is_woken_within=Sequencer._is_woken_within):
        if not (is_woken := await is_woken_within(self, seconds)):
            in_vain_s.append(seconds)
        return is_woken

    monkeypatch.setattr(Sequencer, "_is_woken_within", wait)
    run = ff.submit(chat if way in WAYS else plain_chat, way=way)
    ff.advance(seconds=30)
    run.signal("user", "hello")
    ff.advance(hours=1)
    run.result()
    assert not any(in_vain_s)
