"""The fixture `ff` brings every run to its end, with any mix of routes, limits, failures and crashes."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing
from random import Random

import pytest

from flowfabric import App, Context
from flowfabric.testing import Lab
from tests.conftest import EXAMPLES

OF_TASKS = {
    "queue": ["mail", "video"],
    "requires": [{"gpu"}, {"gpu", "disk"}],
    "max_running": [1, 2],
    "rate": ["1/s", "2/m", "1/h"],
    "max_concurrency": [1, 2],
    "quota": ["single", "slow"],
    "budget": ["shared", "each"],
    "timeout": ["1h"],
}
OF_RUNS = {"queue": ["mail", "rush"], "quota": ["single", "slow"], "budget": ["shared"], "delay": ["1m"]}
DAYS_MAX = 10


def some_of(options, random):
    return {name: random.choice(values) for name, values in options.items() if random.random() < 0.25}


def add_task(app, random, tries):
    """Add a task with one step, which calls earlier tasks and returns the number of runs."""
    earlier = random.choices([*app], k=random.randrange(3)) if len(app) else []
    called = [task.using(**some_of(OF_RUNS, random)) for task in earlier]
    pause_s, failures = random.choice([0, 5, 1_000]), random.choice([0, 0, 1])

    async def task(ctx: Context, path: str, tenant: str) -> int:
        async def work() -> None:
            await asyncio.sleep(pause_s)  # sleeps: by the clock of the test
            tries[path] += 1
            if tries[path] <= failures:
                raise ConnectionError
            await ctx.usage.report(tokens=4)

        await ctx.step("work", work)
        calls = (ctx.call(each, path=f"{path}/{n}", tenant=tenant) for n, each in enumerate(called))
        return 1 + sum(await asyncio.gather(*calls))

    app.task(name=f"task{len(app)}", retries=3, **some_of(OF_TASKS, random))(task)


@pytest.mark.parametrize("seed", range(EXAMPLES))
def test_every_run_ends_in_its_time(seed) -> None:
    random, app, tries = Random(seed), App("random"), Counter()
    for _ in range(random.randint(1, 3)):
        add_task(app, random, tries)

    async def play() -> None:
        await ff.client.quotas.set("single", max_running=1)
        await ff.client.quotas.set("slow", rate="1/m")
        await ff.client.budgets.set("shared", {"tokens": 10}, reset="1h")
        await ff.client.budgets.set("each", {"tokens": 10}, reset="1h", per="tenant")
        for _ in range(random.randrange(3)):
            ff.crash_at("work", before=random.random() < 0.5)
        tasks = [task.using(**some_of(OF_RUNS, random)) for task in random.choices([*app], k=3)]
        runs = [
            await ff.submit(task, path=str(n), tenant=random.choice("ab")) for n, task in enumerate(tasks)
        ]
        if seed % 2:
            await ff.advance(days=DAYS_MAX)
            assert {await run.state for run in runs} == {"completed"}
        began = ff.now()
        assert sum([await run.result() for run in runs]) == len(tries)
        assert ff.now() - began < DAYS_MAX * 86_400

    with closing(Lab(app, is_awaited=True)) as ff:
        ff.run_test(play())
