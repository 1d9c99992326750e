"""The next try of a step gets the results and caught failures of its inner steps in their former order.

`FLOWFABRIC_ORDER_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter

import pytest

from flowfabric import App, Context, StepFailed
from tests.worker.slow_store import slow_down

SEEDS = int(os.environ.get("FLOWFABRIC_ORDER_SEEDS", "24"))
app = App("order")
begun: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    begun.clear()
    return app


async def ask(item: str) -> str:
    chance = random.Random(item)
    begun[item] += 1
    await asyncio.sleep(chance.choice([0, 0, 0.1, 0.1, 0.2]))  # sleeps: by virtual time
    if chance.random() < 0.4:
        raise ConnectionError(item)
    return item


async def ask_deep(ctx: Context, item: str, depth: int) -> str:
    """Each level takes rounds of the event loop."""
    if depth:
        return (await asyncio.gather(ask_deep(ctx, item, depth - 1)))[0]
    name, extra = (
        ctx.unique_name("ask"),
        random.Random(f"extra {item}").choice(["", "", "key", "undo", "usage"]),
    )
    if extra == "key":
        await ctx.step_key(name)
    try:
        found = await ctx.step(name, ask, item)
    except StepFailed as failed:
        found = failed.message.removeprefix("ConnectionError: ")
    else:
        if extra == "undo":
            await ctx.undo(name, ask, item)
    if extra == "usage":
        await ctx.usage.report(tokens=1)
    return found


@app.task(retries=1)
async def tries(ctx: Context, seed: int) -> None:
    async def branch(number: int) -> None:
        for item in (f"{seed}.{number}.{at}" for at in range(3)):
            assert await ask_deep(ctx, item, (seed >> number) % 2 * 2) == item

    async def outer() -> None:
        await asyncio.gather(*map(branch, range(2 + seed % 3)))
        await ctx.step("last", int)  # now the last failures are stored, too
        begun["outer"] += 1
        if begun["outer"] == 1:
            raise ConnectionError

    with_tries = ctx.using(retries=1, backoff=5)
    match random.Random(seed).choice(["attempt", "after a pause", "same start"]):
        case "attempt":
            await ctx.step("outer", outer)
        case "after a pause":
            await with_tries.step("outer", outer)
        case _:
            await asyncio.gather(with_tries.step("outer", outer), ctx.step("long", asyncio.sleep, 100))


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_numbered_inner_steps_keep_their_numbers(ff, seed: int, caplog) -> None:
    if seed % 4:
        slow_down(ff, seed)
    await (await ff.submit(tries, seed)).result()
    assert begun.pop("outer") == 2
    assert {*begun.values()} == {1}
    assert not [line for line in caplog.messages if "ConnectionError" not in line]
