"""Numbered steps keep their numbers beside races, time limits, failures and refusals that take no time,
and beside cancels that take some.

`FLOWFABRIC_NUMBER_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import anyio
import pytest

from flowfabric import App, BudgetExhausted, Context, StepFailed, distinct

SEEDS = int(os.environ.get("FLOWFABRIC_NUMBER_SEEDS", "60"))
LEAVES = (
    *["step"] * 5,
    "give",
    "give",
    "give",
    "progress",
    "progress",
    "key",
    "flush",
    "nap",
    "delay",
    "caught",
    "refused",
    *["tidy"] * 2,
    "renamed",
    *["unwinds", "outer"],
)
LIMITS = ("timeout", "wait_for", "scope")
RACES = ("race", "anyio_race")
BLOCKS = (*["series", "first", "gather"] * 2, "first", "reserve", "background", "group", *RACES, *LIMITS)
app = App("numbers")
paid: Counter[str] = Counter()
results: list[Any] = []
shared: dict[Context, asyncio.Task[Any]] = {}
delayed: set[str] = set()

Plan = list
"""A leaf or block, its seconds, and its inner plans."""


@pytest.fixture
def flowfabric_app() -> App:
    for each in (paid, results, delayed, shared):
        each.clear()
    return app


def draw(chance: random.Random, depth: int = 0, *, is_in_scope: bool = False) -> Plan:
    way = chance.choice(LEAVES * (depth > 0) + BLOCKS * 2 * (depth < 3))
    if is_in_scope and way in ("group", "race"):  # AnyIO loses its cancel in these, also outside of tasks
        way = "first"
    count = 0 if way in LEAVES else 1 if way in (*LIMITS, "reserve") else chance.choice([2, 2, 3])
    inner = (
        draw(chance, depth + 1, is_in_scope=is_in_scope or way in ("scope", "anyio_race"))
        for _ in range(count)
    )
    return [way, chance.choice([0, 0, 0, 1, 2]), *inner]


def draw_races(chance: random.Random) -> Plan:
    """Return branches whose races are decided in one turn, with losers of all kinds."""
    losers = [[way, 2] for way in ("unwinds", "unwinds", "step", "nap", "tidy", "outer", "wait", "inbox")]
    losers += [[way, seconds] for way in ("call", "map", "tries", "idle", "links") for seconds in (0, 1, 2)]
    losers += [
        ["outer", 1],
        ["step", 1],
        ["gather", 0, ["unwinds", 0], ["step", 2]],
        ["reserve", 0, ["unwinds", 0]],
    ]
    winner = chance.choice([["step", 1], ["step", 1], GIVE, SHARED])
    races = (
        [way, 0, *chance.sample([winner, chance.choice(losers)], 2)]
        for way in chance.choices([*RACES, *RACES, "first"], k=3)
    )
    plain = [["series", 0, ["step", 1], STEP], ["series", 0, ["gather", 0, ["step", 1]], STEP]]
    branches = [*(["series", 0, race, STEP] for race in races), *chance.sample(plain, chance.randrange(2))]
    return ["gather", 0, *chance.sample(branches, len(branches))]


async def pay(name: str, seconds: int) -> str:
    if seconds:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
    paid[name] += 1
    return name


async def pay_tidily(name: str, seconds: int, way: str) -> str:
    try:
        with anyio.CancelScope(shield=way == "shielded"):
            return await pay(name, seconds + 1)
    except asyncio.CancelledError:
        with anyio.CancelScope(shield=True):
            await asyncio.sleep(random.Random(name).choice([0.1, 0.5, 1, 2]))  # sleeps: by virtual time
        if way == "returns":
            return name
        if way == "raises":
            raise ConnectionError from None
        raise


async def pay_twice(ctx: Context, name: str, seconds: int) -> None:
    await ctx.step(f"{name} first", pay, f"{name} first", seconds)
    await ctx.step(f"{name} second", pay, f"{name} second", 5)


async def pay_inside(ctx: Context, name: str, seconds: int) -> None:
    await ctx.step(name, pay, name, seconds)


async def unwind_slowly() -> None:
    """Take some rounds of the event loop after a cancel, and no time."""
    await asyncio.gather(asyncio.gather(asyncio.sleep(5)))  # sleeps: by virtual time


async def fail(seconds: float = 0) -> None:
    if seconds:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
    raise ConnectionError


async def play(ctx: Context, plan: Plan, name: str) -> Any:
    way, seconds, *plans = plan
    inner = (play(ctx, each, f"{name}.{number}") for number, each in enumerate(plans))
    match way:
        case "step":
            assert await ctx.step(ctx.unique_name("pay"), pay, name, seconds) == name
        case "tidy" | "returns" | "raises" | "shielded":
            with suppress(StepFailed):
                assert await ctx.step(ctx.unique_name("pay"), pay_tidily, name, seconds, way) == name
        case "renamed":  # at each start
            *formerly, own = (f"{name} v{version}" for version in range(ctx.fencing_token))
            await ctx.step(own, pay_tidily, name, seconds, "tidy", formerly=formerly)
        case "caught":
            with suppress(StepFailed):
                await ctx.step(ctx.unique_name("pay"), fail)
        case "refused":
            with suppress(BudgetExhausted):
                async with ctx.reserve(tokens=1_000):
                    await play(ctx, STEP, name)
        case "background":
            branch = asyncio.ensure_future(next(inner))
            try:
                return [[await each for each in inner], await branch]
            finally:
                branch.cancel()
        case "wraps":
            await ctx.step(name, pay_inside, ctx, f"{name} inside", seconds)
        case "wait":
            await ctx.wait_for_signal(name)
        case "links":

            async def tell(person: str, _: str) -> None:
                await pay_tidily(f"{name} {person}", 1, "tidy") if seconds > 1 else await pay(name, seconds)

            await ctx.wait_for_signal(name, signers=distinct(1, people=["anna"], tell=tell))
        case "inbox":
            await ctx.inbox(name).get()
        case "call":
            await ctx.call(naps.using(name=name), seconds)
        case "map":
            await ctx.map(naps.using(name=name), [seconds])
        case "tries":
            with suppress(StepFailed):
                await ctx.using(retries=1, backoff=3, timeout=4).step(name, fail, seconds)
        case "idle":
            await asyncio.sleep(seconds)  # sleeps: by virtual time
        case "shared":  # one result wakes several branches
            if ctx not in shared:
                shared[ctx] = asyncio.create_task(ctx.step("shared", pay, "shared", seconds))
            await asyncio.shield(shared[ctx])
        case "unwinds":
            await ctx.step(name, unwind_slowly)
        case "outer":
            await ctx.step(name, pay_twice, ctx, name, seconds)
        case "progress":
            await ctx.progress(1)
        case "key":
            await ctx.step_key(name)
        case "flush":
            await ctx.stream(name)
            await ctx.flush()
        case "nap":
            await ctx.sleep(name, seconds + 1)
        case "delay" if name not in delayed:
            delayed.add(name)
            await ctx.delay(1)
        case "series":
            return [await each for each in inner]
        case "gather":
            return await asyncio.gather(*inner)
        case "first":
            branches = {f"branch{number}": each for number, each in enumerate(inner)}
            return await ctx.first(name, **branches, **({"late": seconds} if seconds else {}))
        case "reserve":
            async with ctx.reserve(tokens=1):
                return await next(inner)
        case "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds / 2):
                    return await next(inner)
        case "wait_for":
            with suppress(TimeoutError):
                return await asyncio.wait_for(next(inner), seconds / 2 + 0.5)
        case "scope":
            with anyio.move_on_after(seconds / 2 + 0.5):
                return await next(inner)
        case "group":
            with suppress(BaseExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.step(name, fail, seconds / 2))
                    for each in inner:
                        group.create_task(each)
        case "anyio_race":

            async def enter(branch: Any) -> None:
                await branch
                branches.cancel_scope.cancel()

            async with anyio.create_task_group() as branches:
                for each in inner:
                    branches.start_soon(enter, each)
        case "race":
            tasks = [*map(asyncio.create_task, inner)]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                return [each.done() for each in tasks]
            finally:
                for each in tasks:
                    each.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
    return name


@app.task
async def naps(ctx: Context, seconds: int) -> None:
    await ctx.sleep("nap", seconds)


@app.task(budget="tokens")
async def plays(ctx: Context, plan: Plan) -> None:
    results.append([await play(ctx, plan, "item"), await play(ctx, ["step", 0], "last")])
    await ctx.sleep("rest", 1)


STEP, GIVE, SHARED = ["step", 0], ["give", 0], ["shared", 1]
REPORTS = ["series", 0, ["progress", 0], STEP]
AT_ONCE = ["first", 0, GIVE, ["step", 2]]
PLANS = [
    *(["gather", 0, ["first", late, REPORTS, GIVE], STEP] for late in (0, 1)),
    ["timeout", 0, AT_ONCE],
    ["timeout", 0, ["refused", 0]],
    ["background", 0, STEP, ["caught", 0], STEP],
    ["gather", 0, AT_ONCE, ["gather", 0, ["step", 1], ["delay", 0]]],
    ["scope", 0, ["first", 0, ["tidy", 2], ["progress", 0]]],
    ["scope", 0, ["wait_for", 1, ["step", 2]]],
    ["scope", 1, ["timeout", 3, ["tidy", 2]]],
    *(
        ["series", 0, *parts]
        for way in ("returns", "raises")
        for limit in (["timeout", 1], ["scope", 0])
        for parts in itertools.permutations([[*limit, [way, 0]], ["group", 0, GIVE]])
    ),
    *(["first", 0, ["tidy", 2], ["scope", 0, [way, 0]]] for way in ("raises", "shielded")),
    ["first", 0, ["nap", 0], ["series", 0, ["scope", 0, ["raises", 0]], STEP]],
    ["scope", 0, ["timeout", 2, ["shielded", 0]]],
    *(["scope", 2, ["series", 0, [way, 1], ["step", 1]]] for way in ("raises", "shielded")),
    ["race", 0, STEP, ["race", 0, GIVE, GIVE]],
    ["background", 0, ["first", 0, ["reserve", 0, GIVE], GIVE], ["flush", 0], ["refused", 0]],
    *(
        ["gather", 0, ["series", 0, [limit, 1, work], STEP], ["series", 0, ["step", 1], STEP, *rest]]
        for work in (
            ["series", 0, [way, 2], ["nap", 0]]
            for way in ("tidy", "returns", "raises", "renamed", "shielded")
        )
        for limit in (*LIMITS, "group")
        for rest in ([], [["delay", 0]])
    ),
    *(
        ["gather", 0, *(["series", 0, [race, 0, each, ["outer", 1]], STEP] for each in winners)]
        for race in (*RACES, "first")
        for winners in itertools.permutations([["step", 1], ["series", 0, STEP, STEP, ["step", 1]]])
    ),
    *(
        ["gather", 0, *(["series", 0, each, STEP] for each in branches)]
        for branches in (
            [
                ["race", 0, ["group", 2, ["call", 2]], ["wraps", 1]],
                ["group", 2, ["first", 0, ["unwinds", 2], ["step", 2]]],
            ],
            *(
                [["race", 0, ["reserve", 0, ["step", 1]], each] for each in losers]
                for losers in itertools.permutations([["unwinds", 2], ["step", 2]])
            ),
        )
    ),
    *(
        ["gather", 0, *(["series", 0, [way, 2, each], STEP] for each in losers)]
        for way in ("group", "timeout")
        for seconds in (1, 2)
        for losers in itertools.permutations([["links", seconds], ["wait", 0]])
    ),
    *(
        ["gather", 0, *(["series", 0, [way, 0, *rivals], STEP] for way, *rivals in races)]
        for races in (
            [["race", ["nap", 2], GIVE], ["race", GIVE, ["map", 2]], ["race", GIVE, ["nap", 2]]],
            [*[["anyio_race", SHARED, ["links", 1]]] * 2, ["anyio_race", ["idle", 2], SHARED]],
            [["race", SHARED, ["tries", 1]], ["race", ["tries", 1], SHARED], ["race", SHARED, ["links", 1]]],
            [["race", ["unwinds", 2], SHARED], ["race", ["nap", 2], SHARED], ["first", ["call", 2], SHARED]],
        )
    ),
    *(draw(random.Random(seed)) for seed in range(SEEDS)),
    *(draw_races(random.Random(seed)) for seed in range(SEEDS // 2)),
]


@pytest.mark.parametrize("plan", PLANS)
async def test_each_start_gives_the_same_numbers(ff, plan) -> None:
    await ff.client.budgets.set("tokens", {"tokens": 100}, on_hard_limit="fail")
    await (await ff.submit(plays, plan=plan)).result()
    assert (results[0], {*paid.values()}) == (results[-1], {1}), (plan, paid)
