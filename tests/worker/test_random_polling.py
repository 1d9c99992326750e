"""Branches cut calls of one task off and make them again, in many ways. Each gets its own result, from one run."""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context
from flowfabric.backends.composed import calling

app = App("polling")
ran: Counter[str] = Counter()
SEEDS = int(os.environ.get("FLOWFABRIC_POLLING_SEEDS", "18"))
FAILED = (80, 150, 282, 557, 1341)
"""Each has found a fault."""


@pytest.fixture
def flowfabric_app() -> App:
    ran.clear()
    return app


@app.task
async def ponder(ctx: Context, question: str, seconds: int) -> str:
    ran[question] += not ctx.is_resumed
    if seconds:
        await ctx.sleep("pondering", seconds)
    return question


async def slept(ctx: Context, question: str, seconds: int) -> str:
    await ctx.sleep(question, seconds)
    return question


async def mapped(ctx: Context, question: str, seconds: int) -> str:
    return (await ctx.map(ponder, [question], seconds=seconds))[0]


ASKS = {
    "call": lambda ctx, *arguments: ctx.call(ponder, *arguments),
    "map": mapped,
    "named": lambda ctx, *arguments: ctx.call(ponder.using(name=arguments[0]), *arguments),
    "step": lambda ctx, question, seconds: ctx.step(question, asyncio.sleep, seconds, question),
    "sleep": slept,
}


async def within(ctx: Context, name: str, way: str, seconds: float, call: Awaitable[Any]) -> Any:
    """Return the call's result, or None if it is cut off."""
    if way == "first":
        return (await ctx.first(name, answer=call, tick=seconds))[1]
    if way == "step":
        return (await ctx.first(name, answer=call, tick=ctx.step(f"{name} tick", asyncio.sleep, seconds)))[1]
    if way == "cancel":
        branch = asyncio.ensure_future(call)
        await ctx.step(f"{name} tick", asyncio.sleep, seconds)
        branch.cancel()
        await asyncio.wait([branch])
        return None if branch.cancelled() else branch.result()
    with suppress(TimeoutError):
        if way == "wait_for":
            return await asyncio.wait_for(call, seconds)
        async with asyncio.timeout(seconds):
            return await call
    return None


@app.task(retries=1, backoff="1s")
async def poll(
    ctx: Context, branches: list[dict[str, Any]], busy: int, fails: bool, how: str, takes_turns: bool
) -> list[list[str]]:
    async def branch(
        name: str, way: str, start: int, tick: float, pause: int, seconds: list[int]
    ) -> list[str]:
        await ctx.step(f"{name} starts", asyncio.sleep, start)
        found = []
        for question, takes in ((f"{name}{at}", each) for at, each in enumerate(seconds)):
            for number in range(4):
                call = ASKS[how](ctx, question, takes)
                if (value := await within(ctx, f"{question} {number}", way, tick, call)) is not None:
                    break
                if pause >= 0:
                    await ctx.step(f"{question} pauses {number}", asyncio.sleep, pause)
            value = value or await ASKS[how](ctx, question, takes)
            found.append(await ctx.step(ctx.unique_name("turn"), str, value) if takes_turns else value)
        return found

    *found, _ = await asyncio.gather(
        *(branch(**each) for each in branches), ctx.step("busy", asyncio.sleep, busy)
    )
    if fails and not ctx.retry_count:
        raise ConnectionError("once more")
    await ctx.sleep("once more from the top", 1_000)
    return found


@pytest.mark.parametrize(
    ("seed", "how", "takes_turns"),
    [
        *((seed, ["call", *ASKS][seed % 6], seed % 5 > 0) for seed in range(SEEDS)),
        *((seed, "call", False) for seed in FAILED),
    ],
)
async def test_each_call_has_one_run(ff, monkeypatch, seed: int, how: str, takes_turns: bool) -> None:
    """With `takes_turns`, a numbered step after each result shows the order of the branches."""
    chance, make = random.Random(seed), calling._call
    ways = chance.sample(["first", "step", "cancel", "wait_for", "timeout"], 2)
    delays = chance.choice([[0], [0, 0.3], [0, 1]])

    async def slowly(*arguments: Any) -> Any:
        await asyncio.sleep(chance.choice(delays))  # sleeps: by virtual time
        return await make(*arguments)

    monkeypatch.setattr(calling, "_call", slowly)
    branches = [
        {"name": name, "way": chance.choice(ways), "tick": chance.choice([0.1, 1, 1, 2, 3])}
        | {"start": chance.randrange(4), "pause": chance.randint(-1, 2)}
        | {"seconds": [chance.randrange(7), chance.randrange(3)]}
        for name in "abc"
    ]
    run = await ff.submit(poll, branches, chance.choice([0, 5, 30]), chance.random() < 0.3, how, takes_turns)
    await ff.advance(hours=1)
    assert await run.result() == [[f"{name}0", f"{name}1"] for name in "abc"]
    assert set(ran.values()) <= {1}
    log = await run.log()
    assert not [each for each in log if "does not count while the run waits" not in each]
