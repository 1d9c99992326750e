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
from flowfabric.payloads import settings
from tests.worker.slow_store import slow_down

SEEDS = int(os.environ.get("FLOWFABRIC_ORDER_SEEDS", "24"))
WAYS = ["attempt", "after a pause", "same start"]
app = App("order")
begun: Counter[str] = Counter()
seen: list = []
"""By try."""


@pytest.fixture
def flowfabric_app() -> App:
    begun.clear()
    seen.clear()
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


async def twice(ctx: Context, way: str, function) -> None:
    """Have a step fail at the end of its first try."""

    async def outer() -> None:
        await function()
        if len(seen) == 1:
            raise ConnectionError

    with_tries = ctx.using(retries=1, backoff=5)
    match way:
        case "attempt":
            await ctx.step("outer", outer)
        case "after a pause":
            await with_tries.step("outer", outer)
        case "same start":
            await asyncio.gather(with_tries.step("outer", outer), ctx.step("long", asyncio.sleep, 100))


@app.task(retries=1)
async def tries(ctx: Context, seed: int) -> None:
    async def branch(number: int) -> None:
        for at in range(3):
            items = [f"{seed}.{number}.{at}.{each}" for each in range(1 + (number + at) % 2)]
            asks = (ask_deep(ctx, item, (seed >> number) % 2 * 2) for item in items)
            assert await asyncio.gather(*asks) == items
        seen[-1].append(number)

    async def outer() -> None:
        seen.append([])
        await asyncio.gather(*map(branch, range(2 + seed % 3)))
        await ctx.step("last", int)  # now the last failures are stored, too

    await twice(ctx, random.Random(seed).choice(WAYS), outer)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_numbered_inner_steps_keep_their_numbers(ff, seed: int, caplog, monkeypatch, tmp_path) -> None:
    if seed % 5 == 0:  # values are put aside, and the turns of failures with them
        monkeypatch.setenv(settings.PLACE, str(tmp_path))
        monkeypatch.setenv(settings.FROM, "8")
    if seed % 4:
        slow_down(ff, seed)
    await (await ff.submit(tries, seed)).result()
    assert seen[0] == seen[1]
    assert {*begun.values()} == {1}
    assert not [line for line in caplog.messages if "ConnectionError" not in line]


@app.task(retries=1)
async def chooses(ctx: Context, way: str, seconds: int) -> None:
    async def answer() -> None:
        if delay_s := 9 if seen else seconds:
            await asyncio.sleep(delay_s)  # sleeps: by virtual time

    async def outer() -> None:
        late = asyncio.sleep(3)  # sleeps: by virtual time
        seen.append(await ctx.first("reply", answer=answer(), late=late))

    await twice(ctx, way, outer)


@pytest.mark.parametrize("seconds", [0, 1])
@pytest.mark.parametrize("way", WAYS)
async def test_a_choice_stays(ff, way: str, seconds: int) -> None:
    await (await ff.submit(chooses, way, seconds)).result()
    assert seen == [("answer", None)] * 2


@app.task(retries=1)
async def leaves_behind(ctx: Context, way: str) -> None:
    async def slow() -> int:
        begun["slow"] += 1
        return await asyncio.sleep(2, begun["slow"])  # sleeps: by virtual time

    async def outer() -> None:
        seen.append(asyncio.ensure_future(ctx.step("slow", slow)))
        await ctx.step("quick", asyncio.sleep, 1)

    await twice(ctx, way, outer)
    await seen[-1]


@pytest.mark.parametrize("way", WAYS)
async def test_an_inner_step_that_outlasts_each_try_runs_once(ff, way: str) -> None:
    await (await ff.submit(leaves_behind, way)).result()
    assert begun == {"slow": 1}
