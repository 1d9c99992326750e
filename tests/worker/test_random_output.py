"""Random handlers write few different words, some of them relayed from steps. Readers get each of them once."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import suppress
from itertools import count

import pytest

from flowfabric import App, Context, SignalTimeout

SEEDS = range(int(os.environ.get("FLOWFABRIC_OUTPUT_SEEDS", "4")))
WRITES = ("say", "say", "inside", "relay", "relay")
WAITS = ("sleep", "call", "inbox", "limit", "timer", "first")

app = App("random-output")


@pytest.fixture
def flowfabric_app() -> App:
    return app


def draw(chance: random.Random, numbers: count, depth: int = 0) -> list:
    items = []
    for _ in range(chance.randint(2, 6) if depth == 0 else chance.randint(1, 3)):
        name = f"n{next(numbers)}"
        if depth < 2 and chance.random() < 0.12:
            items.append(["branches", name, [draw(chance, numbers, depth + 1) for _ in range(2)]])
        elif chance.random() < 0.35:
            items.append([chance.choice(WAITS), name, chance.choice([10, 60])])
        else:
            items.append([chance.choice(WRITES), name, chance.choices("ab", k=chance.randint(1, 2))])
    return items


def words_of(items: list) -> list[str]:
    words = []
    for kind, _, detail in items:
        if kind == "branches":
            words += [word for branch in detail for word in (*words_of(branch), "b")]
        elif kind in WRITES:
            words += detail
    return words


@app.task
async def naps(ctx: Context, seconds: int) -> None:
    await ctx.sleep("nap", seconds)


@app.task
async def plays(ctx: Context, items: list) -> None:
    await play(ctx, items)


async def play(ctx: Context, items: list) -> None:
    async def say(words: list[str]) -> None:
        for word in words:
            await ctx.stream(word)

    for kind, name, detail in items:
        match kind:
            case "say":
                await say(detail)
            case "inside":
                await ctx.step(name, say, detail)
            case "relay":
                tokens: list[str] = []
                await ctx.step(name, tokens.extend, detail)
                await say(tokens)
            case "sleep":
                await ctx.sleep(name, detail)
            case "call":
                await ctx.call(naps.using(name=name), detail)
            case "inbox":
                with suppress(SignalTimeout):
                    await ctx.inbox(name).get(timeout=detail)
            case "limit":
                with suppress(TimeoutError):
                    await asyncio.wait_for(ctx.sleep(name, detail), 15)
            case "timer":
                await asyncio.wait([nap := asyncio.ensure_future(ctx.sleep(name, detail))], timeout=15)
                nap.cancel()
            case "first":
                await ctx.first(name, answer=ctx.wait_for_signal(f"{name} answer"), late=detail)
            case "branches":
                branches = [asyncio.create_task(play(ctx, each)) for each in detail]
                for each in asyncio.as_completed(branches):
                    await each
                    await say(["b"])


@pytest.mark.parametrize("seed", SEEDS)
def test_each_word_comes_once(ff, seed: int) -> None:
    chance = random.Random(seed)
    programs = [draw(chance, count()) for _ in range(25)]
    runs = [ff.submit(plays, each) for each in programs]
    ff.advance(hours=1)
    for items, run in zip(programs, runs, strict=True):
        run.result()
        in_order = sorted if any(kind == "branches" for kind, *_ in items) else list
        assert in_order(run.stream()) == in_order(words_of(items)), items
