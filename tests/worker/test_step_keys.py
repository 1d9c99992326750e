"""`ctx.step_key` stays while a step may be a repeat, and changes when the step is meant to happen again."""

from __future__ import annotations

import asyncio
from uuid import UUID

import pytest

from flowfabric import App, Client, Context, PermanentError, SyncContext
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker
from tests.worker.rig import Rig, opened

app = App("keys")
paid: list[str] = []
refunded: list[str] = []
failures: list[Exception] = []


@pytest.fixture(autouse=True)
def clean() -> None:
    for each in (paid, refunded, failures):
        each.clear()


def pay(key: str) -> None:
    """Pay, and perhaps lose the answer."""
    paid.append(key)
    if failures:
        raise failures.pop()


def refund(key: str) -> None:
    refunded.append(key)


@app.task(retries=1, backoff=0)
async def order(ctx: Context, name: str = "pay", undo: bool = False, inside: bool = False) -> None:
    async def with_key() -> None:
        pay(await ctx.step_key(name))

    await ctx.step("before", int)
    if undo:
        await ctx.undo(name, refund, await ctx.step_key(name))
    if inside:
        await ctx.step(name, with_key)
    else:
        await ctx.step(name, pay, await ctx.step_key(name))
    await ctx.step("after", int)


@app.task(retries=1, backoff=0)
def plain_order(ctx: SyncContext, undo: bool = False) -> None:
    ctx.step("before", int)
    if undo:
        ctx.undo("pay", refund, ctx.step_key("pay"))
    ctx.step("pay", pay, ctx.step_key("pay"))
    ctx.step("after", int)


ORDERS = pytest.mark.parametrize(
    ("task", "arguments"),
    [(order, {}), (order, {"inside": True}), (order, {"name": "p" * 512}), (plain_order, {})],
    ids=["async", "inside the step", "long name", "plain"],
)


@ORDERS
async def test_only_an_intended_repetition_has_a_new_key(rig: Rig, task, arguments) -> None:
    failures.extend([OSError(), OSError(), OSError()])
    async with Worker(rig.stores, app):
        run = await rig.submit(task, **arguments)
        handle = Client(rig.stores).run(run)

        async def keys_after_rerun(from_step: str = "") -> tuple[int, int]:
            await rig.result(run)
            await handle.rerun(from_step=from_step)
            await handle.result(timeout="20s")
            return len(paid), len(set(paid))

        assert await keys_after_rerun() == (4, 1)
        assert await keys_after_rerun() == (5, 2)
        assert await keys_after_rerun("before") == (6, 3)
        assert await keys_after_rerun(arguments.get("name", "pay")) == (7, 4)
        assert await keys_after_rerun("after") == (7, 4)
        await rig.run(task, **arguments)
    assert len({*map(UUID, paid)}) == 5


@ORDERS
async def test_a_refunded_payment_is_made_with_a_new_key(rig: Rig, task, arguments) -> None:
    async with Worker(rig.stores, app):
        failures.extend([PermanentError("lost"), PermanentError("lost")])
        run = await rig.submit(task, undo=True, **arguments)
        for _ in range(2):
            await rig.undoer(run, PublicState.COMPLETED)
            await Client(rig.stores).run(run).rerun()
            await rig.result(run)
    assert len(set(paid)) == len(paid) == 3
    assert refunded == paid[:2]


@app.task
async def subscription(ctx: Context, month: int = 1) -> None:
    first, second = await asyncio.gather(ctx.step_key("pay"), ctx.step_key("pay"))
    assert first == second != await ctx.step_key("mail")
    await ctx.undo("pay", refund, first)
    await ctx.step("pay", pay, first)
    if month < 3:
        await ctx.begin_anew(month=month + 1)
    await ctx.wait_for_signal("end")


async def test_each_round_has_its_key(rig: Rig) -> None:
    async with Worker(rig.stores, app):
        run = await rig.submit(subscription)
        handle = Client(rig.stores).run(run)
        await rig.until_state(run, PublicState.SUSPENDED)
        await handle.cancel()
        await rig.undoer(run, PublicState.COMPLETED)
        await handle.rerun()
        await handle.signal("end")
        await handle.result(timeout="20s")
    assert len(set(paid)) == len(paid) == 6
    assert refunded == paid[2::-1]


async def test_a_store_that_lost_the_key_finds_the_same() -> None:
    """Two stores with the same run stand for one before and after a failover."""
    execution_id = None
    for _ in range(2):
        async with opened() as (rig, _), Worker(rig.stores, app):
            run = await Client(rig.stores).submit(order.using(execution_id=execution_id))
            execution_id = run.id
            await run.result(timeout="20s")
    assert paid[0] == paid[1]


@pytest.mark.parametrize("is_rolled_back", [False, True])
async def test_a_renamed_step_keeps_its_key_until_it_is_undone(rig: Rig, is_rolled_back: bool) -> None:
    old, new = App("old"), App("new")

    @old.task(name="renamed")
    async def charging(ctx: Context) -> None:
        await ctx.step("charge", pay, await ctx.step_key("charge"))

    @new.task(name="renamed")
    async def paying(ctx: Context) -> None:
        key = await ctx.step_key("pay", formerly="charge")
        await ctx.undo("pay", refund, key, formerly="charge")
        await ctx.step("pay", pay, key, formerly="charge")

    failures.extend([OSError(), OSError()])
    async with Worker(rig.stores, old):
        run = await rig.submit(charging)
        await rig.result(run)
    async with Worker(rig.stores, new):
        handle = Client(rig.stores).run(run)
        await handle.rerun()
        await rig.undoer(run, PublicState.COMPLETED)
    async with Worker(rig.stores, old if is_rolled_back else new):
        await handle.rerun()
        await handle.result(timeout="20s")
    assert paid[0] == paid[1] == refunded[0] != paid[2]
