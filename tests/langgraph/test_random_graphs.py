"""Random graphs with waits, failures and subgraphs end as they do without FlowFabric, and pay each node once."""

from __future__ import annotations

import operator
import os
import random
from collections import Counter
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.runnables import RunnableLambda
from langgraph.graph import START, StateGraph
from langgraph.types import RetryPolicy, Send

from flowfabric import App, Context, SyncContext, current_context
from flowfabric.langgraph import once
from flowfabric.worker.replay import by_input

SEEDS = int(os.environ.get("FLOWFABRIC_GRAPH_SEEDS", "8"))
AGAIN = RetryPolicy(initial_interval=0.001, jitter=False, retry_on=ConnectionError)
app = App("graphs")
paid: Counter[str] = Counter()
failed: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    return app


class Output(TypedDict):
    found: Annotated[list[str], operator.add]


class State(Output):
    copy: str


def node_of(name: str, kind: str, is_plain: bool) -> Any:
    def pay(state: State) -> Output:
        own = f"{name} of {state['copy']}"
        if kind in ("fails", "tries again") and current_context() and own not in failed:
            failed.add(own)
            raise ConnectionError
        paid[own] += 1
        return {"found": [f"{own} after {len(state['found'])}"]}

    def wait(state: State) -> Any:
        return (ctx := current_context()) and ctx.sleep(f"{name} of {state['copy']}", 1)

    async def on_loop(state: State) -> Any:
        return pay(state) if kind != "waits" else current_context() and await wait(state)

    if kind == "waits":
        return wait if is_plain else on_loop
    return once(pay if is_plain else on_loop)


def send(node: str, state: State) -> list[Send]:
    return [Send(node, {"copy": state["copy"] + each}) for each in "ab"]


def graph_of(chance: random.Random, plain_share: float, prefix: str = "n") -> Any:
    """Draw a tree of nodes."""
    graph, above = StateGraph(State, output_schema=Output), [START]
    for number in range(chance.randint(2, 4)):
        name, source = f"{prefix}{number}", chance.choice(above)
        kind = chance.choice(
            ["pays", "pays", "waits", "fails", "tries again", *["copies"] * (3 - len(prefix))]
        )
        if kind == "copies":
            graph.add_node(name, graph_of(chance, plain_share, name))
            graph.add_conditional_edges(
                source, RunnableLambda(lambda state, to=name: send(to, state), name=name)
            )
        else:
            node = node_of(name, kind, chance.random() < plain_share)
            graph.add_node(name, node, retry_policy=AGAIN if kind == "tries again" else None).add_edge(
                source, name
            )
            above.append(name)
    return graph.compile()


@app.task(retries=100, backoff="1s")
async def on_loop(ctx: Context, seed: int) -> list[str]:
    state = await graph_of(random.Random(seed), seed % 2 / 2).ainvoke({"copy": "", "found": []})
    await ctx.sleep("rest", 1)
    return state["found"]


@app.task(retries=100, backoff="1s")
def in_threads(ctx: SyncContext, seed: int) -> list[str]:
    state = graph_of(random.Random(seed), 1).invoke({"copy": "", "found": []})
    ctx.sleep("rest", 1)
    return state["found"]


@pytest.mark.parametrize("task", [on_loop, in_threads])
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_graph_ends_alike(ff, task, seed, monkeypatch) -> None:
    for name in ("PATIENCE_ALONE_S", "PATIENCE_MAX_S"):  # threads take real time, also on a busy machine
        monkeypatch.setattr(by_input, name, 60)
    paid.clear()
    failed.clear()
    expected = (await graph_of(random.Random(seed), 0).ainvoke({"copy": "", "found": []}))["found"]
    run = await ff.submit(task, seed=seed)
    assert await run.result() == expected
    assert not {name for name, times in paid.items() if times != 2}
    assert all("ConnectionError" in each.failure.message for each in await run.attempts() if each.failure)
    assert not [line for line in await run.log() if "swap" in line or "stands still" in line]
