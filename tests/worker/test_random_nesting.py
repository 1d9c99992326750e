"""Steps inside of steps fail, are cut off and are tried again in branches. No function runs again after its success."""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, TaskFailed

SEEDS = int(os.environ.get("FLOWFABRIC_NESTING_SEEDS", "40"))
app = App("nesting")
begun, paid = Counter[str](), Counter[str]()
Node = dict[str, Any]


@pytest.fixture
def flowfabric_app() -> App:
    begun.clear()
    paid.clear()
    return app


def draw(chance: random.Random, name: str, depth: int) -> Node:
    node = {"name": name, "seconds": chance.uniform(0.1, 2), "failures": chance.choice([0, 0, 1, 1, 2, 3])}
    node["using"] = chance.random() < 0.7 and {
        "retries": chance.randrange(4),
        "backoff": chance.choice([0, chance.uniform(0.1, 3)]),
        "timeout": chance.choice([None, None, chance.uniform(2.1, 5)]),
    }
    node["limit"] = chance.random() < 0.15 and chance.uniform(0.1, 4)
    node["join"] = chance.choice(["gather", "gather", "group", "series", "collect"])
    count = chance.randint(1, 3) if depth and (name == "s" or chance.random() < 0.5) else 0
    return node | {"inner": [draw(chance, f"{name}.{at}", depth - 1) for at in range(count)]}


async def work(node: Node) -> None:
    begun[node["name"]] += 1
    fails = begun[node["name"]] <= node["failures"]
    await asyncio.sleep(node["seconds"])  # sleeps: by virtual time
    if fails:
        raise ConnectionError


async def perform(ctx: Context, node: Node) -> None:
    branches = [lambda: work(node), *(lambda each=each: step(ctx, each) for each in node["inner"])]
    if node["join"] == "series":
        for each in reversed(branches):
            await each()
    elif node["join"] == "group":
        async with asyncio.TaskGroup() as group:
            for each in branches:
                group.create_task(each())
    else:
        found = await asyncio.gather(
            *(each() for each in branches), return_exceptions=node["join"] == "collect"
        )
        for error in filter(None, found):
            raise error
    paid[node["name"]] += 1


async def step(ctx: Context, node: Node) -> None:
    """A step that its limit cuts off is begun again."""
    steps = ctx.using(**node["using"]) if node["using"] else ctx
    if node["limit"]:
        with suppress(TimeoutError):
            async with asyncio.timeout(node["limit"]):
                return await steps.step(node["name"], perform, ctx, node)
    return await steps.step(node["name"], perform, ctx, node)


@app.task(retries=20, backoff="1s")
async def nests(ctx: Context, seed: int) -> None:
    chance = random.Random(seed)
    busy = [ctx.step("busy", asyncio.sleep, 30)] if chance.random() < 0.6 else []
    await asyncio.gather(*busy, step(ctx, draw(chance, "s", 2)))


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_no_function_runs_again_after_its_success(ff, seed) -> None:
    run = await ff.submit(nests, seed)
    try:
        await run.result()
    except TaskFailed as error:
        assert "it took longer" in str(error)
    assert not [name for name, times in paid.items() if times > 1]
