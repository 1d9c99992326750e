"""Operators cancel, rerun and revoke callers and called runs, often in one millisecond. Every run ends soon after.

`FLOWFABRIC_OPERATOR_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.contract.errors import Refused
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.contract.states import TERMINAL_STATES
from flowfabric.worker import calls

SEEDS = int(os.environ.get("FLOWFABRIC_OPERATOR_SEEDS", "100"))
LEAVES = ("step", "nap", "give", "fail")
BLOCKS = dict.fromkeys(("call", "submit", "catch", "undo"), 1) | dict.fromkeys(
    ("map", "race", "series", "gather", "first"), 2
)
"""With the number of their inner plans."""
MOVES = (["cancel"], ["revoke"], *[["rerun"], ["cancel", "rerun"]] * 2)
app = App("operated")
starts: Counter[str] = Counter()
failed: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    starts.clear()
    failed.clear()
    return app


def draw(chance: random.Random, depth: int = 0) -> list:
    way = chance.choice(LEAVES * (depth > 0) + (*BLOCKS, "call", "series") * (depth < 3))
    return [way, chance.choice([0, 1, 2]), *(draw(chance, depth + 1) for _ in range(BLOCKS.get(way, 0)))]


async def fail_once(name: str) -> None:
    if name not in failed:
        failed.add(name)
        raise PermanentError(name)


async def do_nothing() -> None:
    """Be a deed, and its undoing."""


async def play(ctx: Context, plan: list, name: str) -> Any:
    way, seconds, *plans = plan
    parts = [[each, f"{name}.{number}"] for number, each in enumerate(plans)]
    inner = (play(ctx, *each) for each in parts)
    match way:
        case "step":
            await ctx.step(name, asyncio.sleep, seconds)  # sleeps: by virtual time
        case "nap":
            await ctx.sleep(name, seconds + 1)
        case "fail":
            await ctx.step(name, fail_once, name)
        case "call" | "submit":
            await getattr(ctx, way)(node.using(name=name), parts[0])
        case "map":
            return await ctx.map(node.using(name=name), parts)
        case "race":
            return await ctx.race([node.using(name=name), node], parts[0])
        case "series":
            return [await each for each in inner]
        case "gather":
            return await asyncio.gather(*inner)
        case "first":
            return await ctx.first(name, **{f"branch{number}": each for number, each in enumerate(inner)})
        case "undo":
            await ctx.undo(name, do_nothing)
            await ctx.step(name, do_nothing)
            return await next(inner)
        case "catch":
            with suppress(StepFailed):
                return await next(inner)
    return name


@app.task(retries=1, backoff=1)
async def node(ctx: Context, part: list) -> Any:
    starts[ctx.execution_id] += 1
    value = await play(ctx, *part)
    if len(part[1]) % 3:
        await ctx.sleep("end", 1)
    return value


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_run_ends(ff, monkeypatch, caplog, seed: int) -> None:
    chance, client = random.Random(seed), ff.client
    if chance.random() < 0.5:
        monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    await client.submit(node, [draw(chance), "root"])
    for _ in range(chance.randint(1, 8)):
        await ff.advance(seconds=chance.choice([0, 0, 1, 1, 2, 3]))
        run = client.run(chance.choice([each async for each in client.list()]).execution_id)
        for move in chance.choice(MOVES):
            with suppress(Refused):
                if move == "revoke":
                    await client.stores.lease.revoke(LeaseRevoke(execution_id=run.id))
                else:
                    await getattr(run, move)()
    await ff.advance(seconds=150)
    assert {each.public_state async for each in client.list()} <= {*TERMINAL_STATES}
    assert max(starts.values()) <= 25
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]
