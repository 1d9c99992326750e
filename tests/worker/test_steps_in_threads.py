"""Plain functions as steps of an async task: their odd errors, and their wait for a free thread."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import App, Context, StepFailed
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker, former_holders
from flowfabric.worker.heartbeat import LeaseKeeper
from tests.worker.rig import Rig, until

app = App("threads")


class Mute(Exception):
    def __str__(self) -> str:
        raise AttributeError("response")


def fail(how: str) -> None:
    if how == "next":
        next(iter(()))
    if how == "exit":
        sys.exit(3)
    raise Mute


@app.task(retries=0)
async def fails(ctx: Context, how: str, where: str) -> None:
    steps = ctx.using(timeout=60) if where == "limited" else ctx
    step = steps.step("work", fail, how)
    await (asyncio.gather(step) if where == "branch" else step)


@pytest.mark.parametrize("where", ["task", "branch", "limited"])
@pytest.mark.parametrize(
    ("how", "text"), [("next", "StopIteration"), ("exit", "SystemExit: 3"), ("mute", "Mute")]
)
async def test_an_error_ends_only_its_run(rig: Rig, how: str, text: str, where: str) -> None:
    async with Worker(rig.stores, app):
        failed = await rig.result(await rig.submit(fails, how=how, where=where))
    assert text in failed.message
    assert failed.category == ("handler_crash" if how == "exit" else "handler_error")


@app.task
async def gives_up(ctx: Context, by: str) -> list[str]:
    loop, release, paid = asyncio.get_running_loop(), threading.Event(), []
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, release.wait, 30)
    with contextlib.suppress(TimeoutError, StepFailed):
        if by == "using":
            await ctx.using(timeout=0.01).step("pay", paid.append, "late")
        else:
            await asyncio.wait_for(ctx.step("pay", paid.append, "late"), 0.01)
    release.set()
    await busy
    return await asyncio.to_thread(paid.copy)


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.mark.parametrize("by", ["using", "asyncio"])
def test_a_step_that_is_given_up_before_it_gets_a_thread_never_runs(ff, by: str) -> None:
    assert ff.submit(gives_up, by).result() == []


@pytest.mark.parametrize("failures", [0, 4])
async def test_an_undoing_waits_for_a_try_that_took_too_long(rig: Rig, monkeypatch, failures: int) -> None:
    """Else the refund would come before the payment. The worker's entry may be slow to reach the registry."""
    monkeypatch.setattr(former_holders, "LOOK_AGAIN_S", 0.05)
    shop, release, happened = App("shop"), threading.Event(), []

    def pay() -> None:
        release.wait(30)
        happened.append("pay")

    @shop.task(retries=0)
    async def order(ctx: Context) -> None:
        await ctx.undo("pay", happened.append, "refund")
        await ctx.using(timeout=0.5).step("pay", pay)

    async def has_looked() -> bool:
        found = (await rig.describe(run)).undoing
        return bool(happened or (found and found.public_state is PublicState.DELAYED))

    async def beat(keeper, *args) -> None:
        if keeper.announced and next(tries) < failures:
            keeper._heart_beating = False
        else:
            await real_beat(keeper, *args)

    real_beat, tries = LeaseKeeper._beat, itertools.count()
    monkeypatch.setattr(LeaseKeeper, "_beat", beat)
    async with Worker(rig.stores, shop):
        await rig.result(run := await rig.submit(order))
        await until(has_looked)
        release.set()
        await rig.undoer(run, PublicState.COMPLETED)
    assert happened == ["pay", "refund"]
