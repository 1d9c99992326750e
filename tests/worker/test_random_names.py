"""Numbered steps and calls with one word, nested at random: each gets its own result, and runs once.

`FLOWFABRIC_NAME_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress

import pytest

from flowfabric import App, Context, StepFailed

SEEDS = int(os.environ.get("FLOWFABRIC_NAME_SEEDS", "60"))
LEAVES = ("step", "step", "step", "tries", "fails", "submit")
WAITS = ("call", "call", "map", "sleep")
STEPS = ("outer", "outer", "retried", "failed", "cut")
BLOCKS = ("outer", "outer", "retried", "failed", "series", "gather", "loser")
app = App("names")
paid: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


def draw(chance: random.Random, depth: int = 0, *, is_in_step: bool = False) -> list:
    """Return a leaf or block with its inner plans."""
    leaves = LEAVES if is_in_step else LEAVES + WAITS
    blocks = BLOCKS if is_in_step else (*BLOCKS, "cut")  # a step's next try has its time limits anew
    way = chance.choice(leaves * (depth > 0) + blocks * (depth < 3))
    count = chance.choice([2, 3]) if way in blocks else 0
    return [way, *(draw(chance, depth + 1, is_in_step=is_in_step or way in STEPS) for _ in range(count))]


@app.task
async def pay(item: str) -> str:
    paid[item] += 1
    return item


async def pay_slowly(item: str) -> str:
    await asyncio.sleep(random.Random(item).choice([0, 0.1, 0.2, 0.5]))  # sleeps: by virtual time
    return await pay.function(item)


async def play(ctx: Context, plan: list, item: str) -> None:
    way, *plans = plan
    limit_s = 500 / 5 ** item.count(".")  # inner limits end before outer ones
    parts = (play(ctx, each, f"{item}.{number}") for number, each in enumerate(plans))

    async def inner() -> None:
        for each in parts:
            await each
        if way == "failed":
            raise ConnectionError
        if way in ("cut", "loser"):
            await ctx.step(f"slow {item}", asyncio.sleep, 2 * limit_s)

    match way:
        case "step":
            assert await ctx.step(ctx.unique_name("pay"), pay_slowly, item) == item
        case "tries":
            assert await ctx.using(retries=1).step(ctx.unique_name("pay"), pay.function, item) == item
        case "fails":
            with pytest.raises(StepFailed, match=f"'{item}'"):
                await ctx.step(ctx.unique_name("pay"), int, item)
        case "submit":
            await ctx.submit(pay.using(name=ctx.unique_name("pay")), item)
            paid[item] += 0  # its run may come later
        case "call":
            assert await ctx.call(pay, item) == item
        case "map":
            assert await ctx.map(pay, [item]) == [item]
        case "sleep":
            await ctx.sleep(item, 1)
        case "outer":
            await ctx.step(ctx.unique_name("pay"), inner)
        case "retried":

            async def again() -> None:
                await play(ctx, ["series", *plans], item)
                if not paid[item]:
                    paid[item] += 1
                    raise ConnectionError

            await ctx.using(retries=1, backoff=1).step(ctx.unique_name("pay"), again)
        case "failed":
            with pytest.raises(StepFailed, match="ConnectionError"):
                await ctx.step(ctx.unique_name("pay"), inner)
        case "cut":
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.step(f"cut {item}", inner), limit_s)
        case "loser":
            await ctx.first(item, loser=inner(), winner=ctx.step(f"wins {item}", asyncio.sleep, limit_s))
        case "gather":
            await asyncio.gather(*parts)
        case "series":
            await inner()


@app.task
async def plays(ctx: Context, plan: list) -> None:
    await play(ctx, plan, "item")
    await ctx.sleep("rest", 1)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_each_use_gets_a_name_of_its_own(ff, seed: int, caplog) -> None:
    plan = draw(random.Random(seed))
    await (await ff.submit(plays, plan)).result()
    await ff.advance(minutes=1)
    assert {*paid.values()} <= {1} and not caplog.messages, plan
