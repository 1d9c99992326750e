"""A step that ends while another branch pauses the run is undone if the run does not go on."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product

import pytest

from flowfabric import App, Context, Paused, PermanentError, SyncContext
from flowfabric.contract.budget import BudgetCreate
from flowfabric.worker import calls

app = App("paused")
happened: list[str] = []
SHAPES = ["gather", "nested", "group", "background", "failure"]


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


async def pay() -> None:
    await asyncio.sleep(3)  # sleeps: by virtual time
    happened.append("pay")


async def refund() -> None:
    happened.append("refund")


async def refuse() -> None:
    await asyncio.sleep(1)  # sleeps: by virtual time
    raise PermanentError("no rooms")


async def pause(ctx: Context, how: str) -> None:
    await ctx.step("before", asyncio.sleep, 2)
    match how:
        case "delay":
            await ctx.delay("1h")
        case "budget":
            await ctx.usage.report(tokens=2)
            await ctx.step("after", int)
        case "anew":
            await ctx.begin_anew(how="", shape="", is_local=False)
        case "children":
            await ctx.wait_children()
        case _:
            await ctx.sleep("later", "1h")


@app.task(budget="tokens")
async def order(ctx: Context, how: str, shape: str, is_local: bool) -> None:
    async def paying() -> None:
        await (asyncio.gather if shape == "nested" else lambda step: step)(ctx.step("pay", pay))
        await ctx.undo("pay", (lambda: happened.append("refund")) if is_local else refund)

    match shape:
        case "gather" | "nested":
            await asyncio.gather(pause(ctx, how), paying())
        case "failure":
            await asyncio.gather(pause(ctx, how), paying(), ctx.step("book", refuse))
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(paying())
                await pause(ctx, how)
        case "background":
            branch = asyncio.create_task(paying())
            await pause(ctx, how)
            await branch
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize(
    ("how", "shape"), [*product(["delay", "budget", "anew", "sleep"], SHAPES), ("children", "failure")]
)
async def test_a_payment_beside_a_pause(ff, monkeypatch, how: str, shape: str, is_local: bool) -> None:
    """The store is slow to take the first registration, so the report of the pause could overtake it."""
    have_undone = calls.have_undone

    async def slowly(*arguments) -> None:
        await asyncio.sleep(1)  # sleeps: by virtual time
        await have_undone(*arguments)

    monkeypatch.setattr(calls, "have_undone", slowly)
    await ff.backend.budget.create(BudgetCreate(budget_id="tokens", hard={"tokens": 1}, on_hard_limit="wait"))
    run = await ff.client.submit(order, how=how, shape=shape, is_local=is_local)
    await ff.advance(seconds=30)
    if shape != "failure":
        await run.cancel()
    await ff.advance(minutes=5)
    assert happened == ["pay", "refund"]


@app.task
def threaded(ctx: SyncContext) -> None:
    has_begun, has_paused = threading.Event(), threading.Event()

    def paying() -> None:
        ctx.step("pay", lambda: (has_begun.set(), has_paused.wait(5), happened.append("pay")))
        ctx.undo("pay", refund)

    with ThreadPoolExecutor() as pool:
        pool.submit(paying).add_done_callback(lambda _: has_begun.set())
        has_begun.wait(5)
        try:
            ctx.delay("1h")
        finally:
            has_paused.set()
            with suppress(Paused):
                ctx.undo("cleanup", happened.append, "cleanup")


def test_a_thread_registers_beside_a_pause_and_a_cleanup_does_not(ff) -> None:
    ff.submit(threaded).cancel()
    ff.advance(minutes=5)
    assert happened == ["pay", "refund"]
