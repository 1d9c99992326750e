"""Random handlers without structure: any branch may create a task, and any later one may await, cancel or inspect it.

Branches store their results so far, and every later start has to come to the same ones. All tasks have to end.
`FLOWFABRIC_BRANCH_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, StepFailed
from flowfabric.deadlines import drop_error, within
from flowfabric.testing import Lab

SEEDS = int(os.environ.get("FLOWFABRIC_BRANCH_SEEDS", "8"))
LEAVES = ("fail", "sleep", "nap", "call", "feed")
BLOCKS = ("timeout", "deadline", "wait_for", "first", "first", "gather", "group", "shield")
ON_TASKS = ("join", "cancel", "peek", "wait")

app = App("branches")
finished: Counter[str] = Counter()
changes: list[Any] = []
Item = dict[str, Any]


@pytest.fixture
def flowfabric_app() -> App:
    finished.clear()
    changes.clear()
    return app


def draw(chance: random.Random) -> list[Item]:
    """Return a plan. Each seed has only some kinds of items, so that these meet often."""
    leaves, blocks = [*chance.sample(LEAVES, 2), "step"], [*chance.sample(BLOCKS, 3), "spawn"]
    names, tasks = (f"n{number}" for number in range(10**6)), []

    def plan(depth: int) -> list[Item]:
        return [item(depth) for _ in range(chance.randint(1, 3 if depth else 6))]

    def item(depth: int) -> Item:
        found = {
            "name": next(names),
            "seconds": chance.choice([0, 0, 1, 2, 5]),
            "acts": chance.random() < 0.4,
        }
        if tasks and chance.random() < 0.25:
            return found | {"do": chance.choice(ON_TASKS), "task": chance.choice(tasks)}
        if depth == 3 or chance.random() < 0.55:
            return found | {"do": chance.choice(leaves)}
        do = chance.choice(blocks)
        found |= {
            "do": do,
            "plans": [plan(depth + 1) for _ in range(1 + (do in ("first", "gather", "group")))],
        }
        if do == "first":  # beside a winner without any event, losers get some rounds further at later starts
            for each in found["plans"]:
                each.append({"do": "step", "name": next(names), "seconds": 0, "acts": False})
        tasks.extend([found["name"]] * (do in ("spawn", "shield")))  # after its plan, so that no circle waits
        return found | {"seconds": found["seconds"] + 0.5}

    return plan(0)


async def work(name: str, seconds: float, fails: bool = False) -> str:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    if fails:
        raise OSError(name)
    finished[name] += 1
    return name


@app.task
async def called(seconds: float) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time


def state_of(task: asyncio.Task[Any]) -> Any:
    return "open" if not task.done() else "cancelled" if task.cancelled() else task.result()


class Interpreter:
    def __init__(self, ctx: Context) -> None:
        self.ctx, self.tasks = ctx, dict[str, asyncio.Task[Any]]()
        self.began = asyncio.get_running_loop().time()

    async def act(self, name: str, results: Any) -> None:
        async def describe() -> str:
            return repr(results)

        if (stored := await self.ctx.step(f"{name} acts", describe)) != repr(results):
            changes.append((name, stored, results))

    async def run(self, plan: list[Item]) -> list[Any]:
        results = []
        for item in plan:
            do = self.on_task if "task" in item else self.block if "plans" in item else self.leaf
            results.append(await do(**{name: item[name] for name in item if name != "acts"}))
            if item["acts"]:
                await self.act(item["name"], results)
        return results

    async def leaf(self, do: str, name: str, seconds: float) -> Any:
        match do:
            case "sleep":
                return await self.ctx.sleep(name, seconds + 0.001)
            case "nap":
                return await asyncio.sleep(seconds)  # sleeps: by virtual time
            case "call":
                return await self.ctx.call(called.using(name=name), seconds)
            case "feed":
                queue = asyncio.Queue[str]()
                consumer = asyncio.create_task(queue.get())
                try:
                    queue.put_nowait(await self.ctx.step(name, work, name, seconds))
                    await self.ctx.step(f"{name} fed", work, f"{name} fed", 0.001)
                    return state_of(consumer)
                finally:
                    consumer.cancel()
        with suppress(StepFailed):
            return await self.ctx.step(name, work, name, seconds, do == "fail")
        return "failed"

    async def block(self, do: str, name: str, seconds: float, plans: list[list[Item]]) -> Any:
        match do:
            case "spawn" | "shield":
                self.tasks[name] = asyncio.create_task(self.run(plans[0]))
                self.tasks[name].add_done_callback(drop_error)
                return await self.on_task("join", name, seconds, name) if do == "shield" else None
            case "first":
                a, b = map(self.run, plans)
                return await self.ctx.first(name, a=a, b=b, late=seconds)
            case "gather":
                return await asyncio.gather(*map(self.run, plans))
            case "group":
                async with asyncio.TaskGroup() as group:
                    branches = [group.create_task(self.run(each)) for each in plans]
                return [each.result() for each in branches]
        with suppress(TimeoutError):
            if do == "wait_for":
                return await asyncio.wait_for(self.run(plans[0]), seconds)
            spent = asyncio.get_running_loop().time() - self.began if do == "deadline" else 0
            async with within(seconds - spent):
                return await self.run(plans[0])
        return "late"

    async def on_task(self, do: str, name: str, seconds: float, task: str) -> Any:
        if task not in self.tasks:
            return "unknown"
        if do == "cancel":
            self.tasks[task].cancel()
            return None
        if do != "peek":
            await asyncio.wait([self.tasks[task]], timeout=seconds if do == "wait" else None)
        return state_of(self.tasks[task])


@app.task(timeout="10m", max_lost_processes=100)
async def follows(ctx: Context, seed: int) -> None:
    interpreter = Interpreter(ctx)
    results = await interpreter.run(draw(random.Random(seed)))
    while left := [each for each in interpreter.tasks.values() if not each.done()]:
        await asyncio.wait(left)
    await interpreter.act(
        "end", [results, {name: state_of(each) for name, each in sorted(interpreter.tasks.items())}]
    )
    await ctx.sleep("once more", 1)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_start_has_the_same_results(ff: Lab, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The store may be slow, and workers may die. If none does, no step finishes twice."""
    chance, store = random.Random(f"{seed} store"), ff.backend.step.store
    latency_s, deaths = chance.choice([0, 0, 0.001, 0.02]), chance.choice([0, 0, 0.03])

    async def store_badly(command: Any) -> Any:
        if latency_s:
            await asyncio.sleep(latency_s * chance.random())  # sleeps: by virtual time
        stored = await store(command)
        if chance.random() < deaths:
            ff._kill_worker()
            raise asyncio.CancelledError
        return stored

    monkeypatch.setattr(ff.backend.step, "store", store_badly)
    await (await ff.submit(follows, seed)).result()
    assert changes == []
    assert deaths or set(finished.values()) <= {1}
