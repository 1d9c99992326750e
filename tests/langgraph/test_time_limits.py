"""Random graphs with LangGraph's own time limits end alike at each start, and begin no node again."""

from __future__ import annotations

import asyncio
import operator
import os
import random
import time
from collections import Counter
from types import SimpleNamespace
from typing import Annotated, TypedDict

import pytest
from langgraph.errors import NodeError, NodeTimeoutError
from langgraph.graph import START, StateGraph
from langgraph.pregel import _retry
from langgraph.runtime import Runtime
from langgraph.types import RetryPolicy, TimeoutPolicy

from flowfabric import App, Context
from flowfabric.langgraph import once
from flowfabric.virtual_time import loop_time

SEEDS = int(os.environ.get("FLOWFABRIC_GRAPH_SEEDS", "12"))
LIMITS = (None, 5.5, TimeoutPolicy(idle_timeout=2.5), TimeoutPolicy(run_timeout=9.5, idle_timeout=2.5))
app = App("graphs")
begun: Counter[str] = Counter()
seen: list[tuple[object, Counter[str]]] = []


class State(TypedDict):
    """The results of nodes."""

    found: Annotated[list[str], operator.add]


@pytest.fixture
def flowfabric_app(monkeypatch) -> App:
    monkeypatch.setattr(_retry, "time", SimpleNamespace(**vars(time) | {"monotonic": loop_time}))
    begun.clear()
    seen.clear()
    return app


def node_of(name: str):
    async def work(state: State, runtime: Runtime) -> State:
        begun[name] += 1
        chance = random.Random(f"{name} {(number := begun[name])}")
        for _ in range(chance.choice([0, 1, 2, 6])):
            await asyncio.sleep(
                chance.choice([1, 2, 2, 4]) + chance.random() / 100
            )  # sleeps: by virtual time
            runtime.heartbeat()
        return {"found": [f"{name} {number}"]}

    return once(work)


async def handle(state: State, error: NodeError) -> State:
    begun[f"handler of {error.node}"] += 1
    return {"found": [f"{error.node}: {error.error.kind}"]}


def graph_of(seed: str):
    chance, graph = random.Random(seed), StateGraph(State)
    for line in "abc"[: chance.randint(1, 3)]:
        before = START
        for name in (f"{seed}{line}{at}" for at in range(chance.randint(1, 2))):
            again = RetryPolicy(initial_interval=1, jitter=False, max_attempts=chance.randint(1, 3))
            handler = chance.choice([None, once(handle), once(handle)])
            limit = chance.choice(LIMITS)
            graph.add_node(name, node_of(name), timeout=limit, retry_policy=again, error_handler=handler)
            graph.add_edge(before, before := name)
    compiled = graph.compile()
    compiled.step_timeout = chance.choice([None, None, 12.25])
    return compiled


@app.task(retries=1)
async def runs_graphs(ctx: Context, seed: int) -> None:
    found = []
    for part in "xy":
        try:
            found.append((await graph_of(f"{seed}{part}").ainvoke({"found": []}))["found"])
        except (NodeTimeoutError, TimeoutError) as error:
            found.append(str(error).partition(" (elapsed")[0])
        await ctx.step(f"after {part}", asyncio.sleep, 0)
    seen.append((found, begun.copy()))
    await ctx.sleep("rest", "1h")
    if not ctx.attempt:
        raise ConnectionError


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_graphs_end_alike(ff, seed: int) -> None:
    run = await ff.submit(runs_graphs, seed=seed)
    await run.result()
    assert seen == 3 * seen[:1]
    assert not await run.log()


async def hang_once(state: State) -> State:
    begun["hang"] += 1
    await asyncio.sleep(60 if begun["hang"] == 1 else 1)  # sleeps: by virtual time
    return {"found": ["done"]}


@app.task(retries=1)
async def fails_of_its_limit(ctx: Context, limit: int, cleanup: str) -> list[str]:
    graph = StateGraph(State).add_node("hang", once(hang_once), timeout=LIMITS[limit]).add_edge(START, "hang")
    compiled = graph.compile()
    compiled.step_timeout = None if limit else 5
    try:
        return (await compiled.ainvoke({"found": []}))["found"]
    except Exception:
        if cleanup:
            await ctx.step("tell", asyncio.sleep, 0)
        if cleanup == "and a wait":
            await ctx.sleep("rest", 1)
        raise


@pytest.mark.parametrize("cleanup", ["", "a step", "and a wait"])
@pytest.mark.parametrize("limit", range(3))
async def test_a_timeout_that_ends_the_attempt_is_forgotten(ff, limit: int, cleanup: str) -> None:
    assert await (await ff.submit(fails_of_its_limit, limit, cleanup)).result() == ["done"]
