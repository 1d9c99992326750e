"""Beside a long step, a handler decides as the same program does with plain asyncio, and so does its next start."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, SignalTimeout, StepFailed

SEEDS = range(int(os.environ.get("FLOWFABRIC_TIMING_SEEDS", "12")))
TIMES_S = [10 * 2**power for power in range(7)]
"""No two sums of them are within 10 s, so the delay of a poll decides nothing."""
LEAVES = [
    "step",
    "failed step",
    "call",
    "call",
    "failed call",
    "map",
    "sleep",
    "idle",
    "wait",
    "inbox",
    "signal",
]
FORMS = ["series", "gather", "group", "as_completed", "race", "first", "timeout", "wait_for"]
app = App("timing")
decisions: list[Any] = []


@pytest.fixture
def flowfabric_app() -> App:
    decisions.clear()
    return app


def draw(chance: random.Random, times: list[int]) -> list[Any]:
    """Use each time once."""
    if len(times) == 1:
        return [chance.choice(LEAVES), times[0]]
    form, cut = chance.choice(FORMS), chance.randrange(1, len(times))
    if form in ("timeout", "wait_for"):
        return [form, times[0], draw(chance, times[1:])]
    return [form, times[0], draw(chance, times[:cut]), draw(chance, times[cut:])]


async def work(seconds: int, fails: bool) -> None:
    await asyncio.sleep(seconds)
    if fails:
        raise PermanentError("refused")


@app.task
async def takes(ctx: Context, seconds: int, fails: bool = False) -> None:
    await ctx.step("work", work, seconds, fails)


class Program:
    def __init__(self, ctx: Context | None) -> None:
        self.ctx, self.ends = ctx, []
        self.began = asyncio.get_running_loop().time()

    async def leaf(self, kind: str, seconds: int) -> None:
        """A signal comes at its time from the beginning. All others take their time from now."""
        ctx, name = self.ctx, f"{kind} {seconds}"
        if ctx is None or kind == "idle":
            passed = asyncio.get_running_loop().time() - self.began if kind == "signal" else 0
            await asyncio.sleep(max(seconds - passed, 0))
        elif kind.endswith("step"):
            await ctx.step(name, work, seconds, kind != "step")
        elif kind.endswith("call"):
            await ctx.call(takes, seconds, kind != "call")
        elif kind == "map":
            await ctx.map(takes, [seconds, 0])
        elif kind == "sleep":
            await ctx.sleep(name, seconds)
        elif kind == "inbox":
            await ctx.inbox(name).get(timeout=seconds)
        else:
            await ctx.wait_for_signal(name, timeout=seconds if kind == "wait" else None)

    async def do(self, item: list[Any]) -> Any:
        form, seconds, *parts = item
        if not parts:
            with suppress(StepFailed, SignalTimeout):
                await self.leaf(form, seconds)
            self.ends.append(seconds)
            return seconds
        match form:
            case "series":
                return [await self.do(each) for each in parts]
            case "gather":
                return await asyncio.gather(*map(self.do, parts))
            case "group":
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self.do(each)) for each in parts]
                return [each.result() for each in tasks]
            case "first" if self.ctx is not None:
                name = f"first {parts}"[:400]
                return (await self.ctx.first(name, one=self.do(parts[0]), two=self.do(parts[1])))[1]
            case "timeout":
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        return await self.do(parts[0])
            case "wait_for":
                with suppress(TimeoutError):
                    return await asyncio.wait_for(self.do(parts[0]), seconds)
            case _:
                tasks, found = [asyncio.ensure_future(self.do(each)) for each in parts], []
                try:
                    for each in asyncio.as_completed(tasks):
                        found.append(await each)
                        if form != "as_completed":
                            return found[0]
                    return found
                finally:
                    for task in tasks:
                        task.cancel()
        return "late"


@app.task
async def decides(ctx: Context, plan: list[Any]) -> None:
    busy, program = (
        asyncio.ensure_future(ctx.step("busy", asyncio.sleep, 2 * max(TIMES_S) + 60)),
        Program(ctx),
    )
    decisions.append([await program.do(plan), program.ends])
    await busy
    await ctx.sleep("again", 1)


def signals_of(item: list[Any]) -> list[int]:
    return [item[1]] * (item[0] == "signal") + [at for each in item[2:] for at in signals_of(each)]


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_handler_decides_as_plain_asyncio_does(ff, seed: int) -> None:
    chance = random.Random(seed)
    plan, plain = draw(chance, chance.sample(TIMES_S, len(TIMES_S))), Program(None)
    run, passed = await ff.client.submit(decides, plan), 0
    expected = asyncio.ensure_future(plain.do(plan))
    for at in sorted(signals_of(plan)):
        await ff.advance(seconds=at - passed)
        await run.signal(f"signal {at}", None)
        passed = at
    await ff.advance(hours=1)
    assert decisions == [[expected.result(), plain.ends]] * 2, plan
    assert [line.text async for line in run.log(follow=False)] == [], plan
