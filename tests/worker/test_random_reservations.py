"""Runs compete for a budget that has room for each of them alone. All succeed, and none waits while there is room.

`FLOWFABRIC_BUDGET_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random

import pytest

from flowfabric import App, Context
from flowfabric.contract import limits

SEEDS = int(os.environ.get("FLOWFABRIC_BUDGET_SEEDS", "24"))
app = App("reserving")
held: list[int] = []
peaks: list[int] = []


@pytest.fixture
def flowfabric_app() -> App:
    held.clear()
    peaks.clear()
    return app


def draw(chance: random.Random, depth: int = 0) -> dict:
    do = chance.choice(["step", "step", "sleep", *["reserve", "reserve", "series", "gather"] * (depth < 3)])
    count = {"reserve": 1, "series": 2, "gather": 2}.get(do, 0)
    items = [draw(chance, depth + 1) for _ in range(count)]
    tokens = chance.choice([10, 10, 20, 35]) if do in ("step", "reserve") else 0
    return {"do": do, "tokens": tokens, "used": chance.choice([0, 1, 5]) * (do == "step"), "items": items}


def need_of(item: dict) -> int:
    inner = [need_of(each) for each in item["items"]]
    return item["tokens"] + (sum(inner) if item["do"] == "gather" else max(inner, default=0))


def flat(item: dict) -> list[dict]:
    return [item, *(each for inner in item["items"] for each in flat(inner))]


async def work(ctx: Context, item: dict) -> None:
    async with ctx.reserve(tokens=item["tokens"]) as usage:
        held.append(item["tokens"])
        peaks.append(sum(held))
        await asyncio.sleep(1)  # sleeps: by virtual time
        held.remove(item["tokens"])
        await usage.report(tokens=item["used"])


async def play(ctx: Context, item: dict, name: str) -> None:
    inner = (play(ctx, each, f"{name}.{number}") for number, each in enumerate(item["items"]))
    match item["do"]:
        case "step":
            await ctx.step(name, work, ctx, item)
        case "sleep":
            await ctx.sleep(name, "2s")
        case "reserve":
            async with ctx.reserve(tokens=item["tokens"]):
                await next(inner)
        case "series":
            for each in inner:
                await each
        case _:
            await asyncio.gather(*inner)


@app.task
async def reserves(ctx: Context, plan: dict) -> None:
    await play(ctx, plan, "item")


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_run_gets_its_turn(ff, seed) -> None:
    chance = random.Random(seed)
    plans = [(draw(chance), chance.choice([0, 0, 5, 15])) for _ in range(chance.randint(2, 5))]
    items = [each for plan, _ in plans for each in flat(plan)]
    used = sum(each["used"] for each in items)
    most = used + max(1, *(need_of(plan) + estimate for plan, estimate in plans))
    await ff.client.budgets.set(
        "tokens", {"tokens": most}, on_hard_limit=chance.choice(["wait", "fail", "ask"])
    )
    runs = [
        await ff.submit(reserves.using(budget="tokens", estimate={"tokens": estimate}), plan=plan)
        for plan, estimate in plans
    ]
    await ff.advance(seconds=limits.WANTED_KEPT_MS / 2_000)
    assert [await run.state for run in runs] == ["completed"] * len(runs)
    (budget,) = await ff.client.budgets.list()
    assert (budget.used, budget.reserved) == ({"tokens": used}, {"tokens": 0})
    assert max(peaks, default=0) <= most


@app.task(budget="tokens", estimate={"tokens": 4})
async def needs_a_rest(ctx: Context, tenant: str = "a") -> int:
    await ctx.step("pay", ctx.usage.report, tokens=3)
    await ctx.sleep("nap", 5)
    return ctx.fencing_token


@app.task(budget="tokens")
async def takes_the_room(ctx: Context, tenant: str = "a") -> None:
    await ctx.usage.report(tokens=5)
    async with ctx.reserve(tokens=2):
        await ctx.step("work", asyncio.sleep, 30)  # sleeps: by virtual time


@pytest.mark.parametrize("per", ["", "tenant"], ids=["at a gate", "in a line"])
@pytest.mark.parametrize("at_limit", ["wait", "fail", "ask"])
async def test_a_resumed_run_waits_for_the_rest_of_its_estimate(ff, at_limit: str, per: str) -> None:
    """Its whole estimate will never fit again. It is neither leased in a loop for that, nor left waiting."""
    await ff.client.budgets.set("tokens", {"tokens": 10}, on_hard_limit=at_limit, per=per)
    run = await ff.submit(needs_a_rest)
    await ff.submit(takes_the_room)
    await ff.advance(seconds=40)
    assert await run.state == "completed"
    assert 2 < await run.result() < 10
