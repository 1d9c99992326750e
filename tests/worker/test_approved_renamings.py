"""Each kind of renamed work gets a warning or a question. After an approval it is done once and undone once."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from flowfabric import App, Context
from flowfabric.contract.suspension import SuspensionList

app = App("shop")
happened: Counter[str] = Counter()
code = {}


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    code["name"] = "pay"
    return app


async def take(failures: int = 0) -> None:
    happened["try"] += 1
    if happened["try"] <= failures:
        raise ConnectionError
    happened["paid"] += 1


async def refund(key: str = "") -> None:
    happened["refunded"] += 1


async def payment(ctx: Context, seconds: int) -> None:
    await ctx.step("take", take)
    await ctx.sleep("clearing", seconds)


TASKS = {name: app.task(payment, name=name) for name in ("pay", "charge")}
WAYS = {
    "step": lambda ctx, name: ctx.step(name, take),
    "second try": lambda ctx, name: ctx.using(retries=1).step(name, take, 1),
    "call": lambda ctx, name: ctx.call(TASKS[name], 0),
    "named call": lambda ctx, name: ctx.call(TASKS["pay"].using(name=name), 0),
    "open call": lambda ctx, name: ctx.call(TASKS[name], 30),
    "submit": lambda ctx, name: ctx.submit(TASKS[name], 0),
}


async def order(ctx: Context, way: str, undo: str) -> None:
    name = code["name"]
    if undo == "before":
        await ctx.undo(name, refund, await ctx.step_key(name))
    await WAYS[way](ctx, name)
    if undo == "after":
        await ctx.undo(name, refund)
    for later in ("pack", "ship"):
        await ctx.sleep(f"before {later}", "1m")
        await ctx.step(later, len, "")
    raise ValueError("lost in the mail")


ORDERS = {how: app.task(order, name=how, on_changed_steps=how) for how in ("run", "ask")}


async def renamed_run(ff, how: str, way: str, undo: str = "after"):
    run = await ff.client.submit(ORDERS[how], way, undo)
    await ff.advance(seconds=10)
    code["name"] = "charge"
    await ff.advance(minutes=5)
    return run


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("decision", "undo"), [("approve", "before"), ("approve", "after"), ("reject", "before")]
)
async def test_each_payment_has_one_refund(ff, way: str, decision: str, undo: str) -> None:
    run = await renamed_run(ff, "ask", way, undo)
    assert happened["paid"] == 1
    await getattr(run, decision)("charge: new or renamed")
    await ff.advance(minutes=5)
    assert (await ff.backend.suspension.list(SuspensionList())).suspensions == ()
    assert happened["paid"] == happened["refunded"] == (1 if decision == "approve" else 2)


@pytest.mark.parametrize("way", WAYS)
async def test_the_log_warns_once(ff, way: str) -> None:
    run = await renamed_run(ff, "run", way)
    (line,) = [each.text async for each in run.log(follow=False)]
    assert line.startswith("'charge' is new, and nothing asks any more for 'pay'")


@app.task
async def echo(ctx: Context, seconds: int) -> int:
    await ctx.sleep("work", seconds + 20)
    return seconds


@app.task(on_changed_steps="ask")
async def fans_out(ctx: Context, way: str) -> list[int]:
    def one(item: int):
        name = f"{code['name']}:{item}"
        return (
            ctx.step(name, asyncio.sleep, item / 10, item)
            if way == "step"
            else ctx.call(echo.using(name=name), item)
        )

    found = await asyncio.gather(*map(one, (11, 1, 2)))
    await ctx.sleep("rest", 20)
    return found


@pytest.mark.parametrize("way", ["step", "call"])
async def test_each_branch_is_offered_its_own_result(ff, way: str) -> None:
    run = await ff.client.submit(fans_out, way)
    await ff.advance(seconds=10)
    code["name"] = "charge"
    for item in (2, 11, 1):
        await ff.advance(minutes=1)
        await run.approve(f"charge:{item}: new or renamed")
    await ff.advance(minutes=1)
    assert await run.result() == [11, 1, 2]
