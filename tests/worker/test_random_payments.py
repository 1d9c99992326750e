"""Each step is paid for once: over failures, reruns, waits and pauses in other branches.

The simulator excuses every step inside of a race or time limit. Here a limit never passes, or in any case.
`FLOWFABRIC_PAYMENT_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import anyio
import pytest

from flowfabric import App, Context, PermanentError
from flowfabric.contract.errors import WaitpointClosed
from tests.worker.slow_store import slow_down

SEEDS = int(os.environ.get("FLOWFABRIC_PAYMENT_SEEDS", "60"))
NEVER_S = 1e6
app = App("payments")
paid: Counter[str] = Counter()
tried: set[str] = set()
retried: set[str] = set()
waiting: dict[str, str] = {}
"""The runs of unanswered waits, by their names."""

Plan = list
"""A method of `Player`, its seconds, and its inner plans."""
STEPS = ("step", "step", "step", "step", "retried", "reserving")
WAITS = ("sleep", "signal", "inbox", "delay")
AROUND = ("timeout", "shield", "reserve", "outer", "outer_retried")
CUTS = ("cut", "cut_in_group", "cancelled")
RACES = ("first_or_late", "first_or_signal")
TOGETHER = ("series", "gather", "collect", "as_completed")
GROUPS = ("group", "anyio_group")


@pytest.fixture
def flowfabric_app() -> App:
    for each in (paid, tried, retried, waiting):
        each.clear()
    return app


def draw(chance: random.Random, failures: list[str], above: tuple[str, ...] = ()) -> Plan:
    is_in_step = any(each.startswith("outer") for each in above)
    own_failures = failures * {*above}.isdisjoint(GROUPS)  # a group would cancel its other branches
    ways = [*STEPS, *own_failures, *WAITS * (not is_in_step)]
    if len(above) < 3:
        # A failure for good would cancel called tasks.
        outside = (*RACES, *["call"] * ("refused" not in failures)) * (not is_in_step)
        ways += [*AROUND, *TOGETHER * 2, *GROUPS * 2, *outside] * (1 if above else 3)
    way = chance.choice(ways)
    count = chance.choice([2, 2, 3]) if way in TOGETHER + GROUPS else way in (*AROUND, *RACES, "call")
    return [
        way,
        chance.choice([0, 1, 1, 2, 5]),
        *(draw(chance, failures, (*above, way)) for _ in range(count)),
    ]


def result_of(plan: Plan, name: str) -> Any:
    return [result_of(each, f"{name}.{number}") for number, each in enumerate(plan[2:])] or name


def is_first_time(name: str) -> bool:
    is_new = name not in tried
    tried.add(name)
    return is_new


class Player:
    def __init__(self, ctx: Context, plan: Plan, name: str) -> None:
        self.ctx, self.name = ctx, name
        self.way, self.seconds, *self.plans = plan

    async def play(self) -> Any:
        value = await getattr(self, self.way)()
        return value if self.plans else self.name

    def branches(self) -> list[Any]:
        return [Player(self.ctx, each, f"{self.name}.{n}").play() for n, each in enumerate(self.plans)]

    async def series(self) -> list[Any]:
        return [await Player(self.ctx, each, f"{self.name}.{n}").play() for n, each in enumerate(self.plans)]

    async def pay(self, error: Exception | None = None) -> None:
        fails = error is not None and is_first_time(self.name)
        paid[self.name] += not fails
        await asyncio.sleep(self.seconds)  # sleeps: by virtual time
        if fails:
            raise error
        await self.ctx.usage.report(tokens=1)

    async def step(self) -> None:
        await self.ctx.step(self.name, self.pay)

    async def flaky(self) -> None:
        await self.ctx.step(self.name, self.pay, ConnectionError())

    async def refused(self) -> None:
        await self.ctx.step(self.name, self.pay, PermanentError("no"))

    async def retried(self) -> None:
        await self.ctx.using(retries=2, backoff="3s", timeout=NEVER_S).step(self.name, self.pay, OSError())

    async def reserving(self) -> None:
        async def reserve_and_pay() -> None:
            async with self.ctx.reserve(tokens=10):
                await self.pay()

        await self.ctx.step(self.name, reserve_and_pay)

    async def count(self) -> None:
        paid[self.name] += 1

    async def _hang(self) -> None:
        await self.count()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(self.seconds % 2)  # sleeps: by virtual time

    async def cut(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self.seconds + 0.5):
                await self.ctx.step(self.name, self._hang)

    async def cut_in_group(self) -> None:
        with anyio.move_on_after(self.seconds + 0.5):
            async with anyio.create_task_group() as group:
                group.start_soon(self.ctx.step, self.name, self._hang)

    async def cancelled(self) -> None:
        step = asyncio.ensure_future(self.ctx.step(self.name, self._hang))
        await asyncio.wait([step], timeout=self.seconds + 0.5)
        step.cancel()
        await asyncio.wait([step])

    async def held_up(self) -> None:
        """A pause may outlast this limit, and the steps do not."""
        async with asyncio.timeout(self.seconds + 0.7):
            await self.ctx.step(f"{self.name} before", asyncio.sleep, self.seconds)
            await self.ctx.step(self.name, self.count)

    async def sleep(self) -> None:
        await self.ctx.sleep(self.name, self.seconds + 1)

    async def signal(self) -> None:
        if is_first_time(self.name):
            waiting[self.name] = self.ctx.execution_id
        await (
            self.ctx.inbox(self.name).get() if self.way == "inbox" else self.ctx.wait_for_signal(self.name)
        )

    inbox = signal

    async def delay(self) -> None:
        if is_first_time(self.name):
            await self.ctx.delay(self.seconds + 1)

    async def timeout(self) -> Any:
        async with asyncio.timeout(NEVER_S):
            return await self.series()

    async def shield(self) -> Any:
        return await asyncio.shield(self.series())

    async def reserve(self) -> Any:
        async with self.ctx.reserve(tokens=10):
            return await self.series()

    async def outer(self) -> Any:
        return await self.ctx.step(self.name, self.series)

    async def outer_retried(self) -> Any:
        return await self.ctx.using(retries=9, backoff="1s").step(self.name, self.series)

    async def first_or_late(self) -> Any:
        return (await self.ctx.first(self.name, done=self.series(), late=NEVER_S))[1]

    async def first_or_signal(self) -> Any:
        stop = self.ctx.wait_for_signal(f"stop {self.name}")
        return (await self.ctx.first(self.name, stop=stop, done=self.series()))[1]

    async def call(self) -> Any:
        return [await self.ctx.call(pays.using(name=self.name), plan=self.plans[0], name=f"{self.name}.0")]

    async def gather(self) -> Any:
        return await asyncio.gather(*self.branches())

    async def collect(self) -> Any:
        values = await asyncio.gather(*self.branches(), return_exceptions=True)
        if errors := [each for each in values if isinstance(each, BaseException)]:
            raise errors[0]
        return values

    async def as_completed(self) -> Any:
        tasks = [asyncio.ensure_future(each) for each in self.branches()]
        for each in asyncio.as_completed(tasks):
            await each
        return [each.result() for each in tasks]

    async def group(self) -> Any:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in self.branches()]
        return [each.result() for each in tasks]

    async def anyio_group(self) -> Any:
        values: list[Any] = [None] * len(self.plans)

        async def fill(number: int) -> None:
            values[number] = await Player(self.ctx, self.plans[number], f"{self.name}.{number}").play()

        async with anyio.create_task_group() as group:
            for number in range(len(values)):
                group.start_soon(fill, number)
        return values


@app.task(retries=30, backoff="1s", budget="tokens")
async def pays(ctx: Context, plan: Plan, name: str) -> Any:
    if ctx.retry_count:
        retried.add(name)
    return await Player(ctx, plan, name).play()


async def check(ff, plan: Plan, tokens: int, chance: random.Random) -> None:
    """Raise the budget bit by bit, answer the waits, and rerun after failures."""
    await ff.client.budgets.set("tokens", {"tokens": tokens})
    run = await ff.submit(pays, plan=plan, name="item")
    for turn in range(150):
        if (state := await run.state) == "completed":
            break
        if state == "failed":
            await ff.client.run(run.id).rerun()
        await ff.advance(seconds=chance.choice([1, 3, 10]) if turn < 60 else 600)
        if turn % 3 == 2:
            await ff.client.budgets.set("tokens", {"tokens": (tokens := tokens + 7)})
        for name, run_id in [*waiting.items()]:
            with suppress(WaitpointClosed):  # until the rerun
                await ff.client.run(run_id).signal(name)
                del waiting[name]
    assert await run.state == "completed", plan
    assert (await run.result(), {*paid.values()} - {1}) == (result_of(plan, "item"), set()), (plan, paid)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_each_step_is_paid_once(ff, seed) -> None:
    chance = random.Random(seed)
    plan = draw(chance, chance.choice([["flaky"] * 3, ["flaky", "flaky", "refused"]]))
    if seed % 2:
        slow_down(ff, seed)
    await check(ff, plan, chance.choice([3, 12, 25, 10_000]), chance)


LONG = ["step", 5]
STOPPED = (["signal", 0], ["sleep", 9], ["series", 0, ["step", 2], ["step", 1]])


@pytest.mark.parametrize(
    "plan",
    [*([race, 0, LONG] for race in RACES), *(["anyio_group", 0, LONG, each] for each in STOPPED)],
    ids=str,
)
async def test_a_branch_that_a_failure_stops_cuts_no_step(ff, plan) -> None:
    await check(ff, ["gather", 0, plan, ["flaky", 1]], 100, random.Random(0))


@pytest.mark.parametrize("paused", [["reserving", 1], ["reserve", 0, ["step", 1]]], ids=str)
@pytest.mark.parametrize("group", GROUPS)
async def test_a_pause_inside_of_a_step_cuts_no_inner_one(ff, group, paused) -> None:
    await check(ff, ["outer", 0, [group, 0, LONG, paused]], 3, random.Random(0))


@pytest.mark.parametrize("rounds", range(10))
async def test_no_inner_step_begins_after_a_pause(ff, rounds: int, monkeypatch) -> None:
    """It may come while the store notes the inner step."""
    store = ff.backend.step.store

    async def store_slowly(command):
        for _ in range(rounds):
            await asyncio.sleep(0)
        return await store(command)

    monkeypatch.setattr(ff.backend.step, "store", store_slowly)
    await check(ff, ["outer", 0, ["group", 0, LONG, ["reserve", 0, ["step", 1]]]], 3, random.Random(0))


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_step_that_is_cut_off_in_a_pause_does_not_begin_again(ff, seed) -> None:
    chance = random.Random(seed)
    pause = ["series", 0, ["step", chance.choice([0, 1, 2])], [chance.choice(["delay", "reserving"]), 1]]
    branches = [[way, chance.choice([1, 2, 5])] for way in chance.choices([*CUTS, "step"], k=3)]
    branches += [pause, ["series", 0, ["held_up", chance.choice([1, 3])]]]
    await check(ff, [chance.choice(["gather", *GROUPS]), 0, *chance.sample(branches, 5)], 3, chance)
    assert not retried
