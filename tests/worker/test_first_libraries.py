"""An agent or graph as a branch of `ctx.first` works between its steps, and must not lose for that."""

from __future__ import annotations

import asyncio
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel as Model

from flowfabric import App, Client, Context
from flowfabric.langgraph import once
from flowfabric.pydantic_ai import FlowFabricDurability

app = App("racing")


@pytest.fixture
def flowfabric_app() -> App:
    return app


class State(TypedDict):
    count: int


async def count(state: State) -> State:
    return {"count": state["count"] + 1}


def run_graph(seconds: float):
    async def route(state: State) -> list[str]:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
        return ["count"] * (state["count"] < 2)

    graph = StateGraph(State).add_node("count", once(count))
    graph.add_conditional_edges(START, route).add_conditional_edges("count", route)
    return graph.compile().ainvoke({"count": 0})


def run_agent(seconds: float):
    async def instruct() -> str:
        return await asyncio.sleep(seconds, "be brief")  # sleeps: by virtual time

    return Agent(Model(), name="agent", instructions=instruct, capabilities=[FlowFabricDurability()]).run(
        "hi"
    )


LIBRARIES = {"langgraph": run_graph, "pydantic_ai": run_agent}
pytestmark = pytest.mark.parametrize("library", LIBRARIES)


@app.task
async def races(ctx: Context, library: str, seconds: float, late: float = 3600) -> str:
    work = LIBRARIES[library](seconds)
    label, _ = await ctx.first("race", work=work, stop=ctx.wait_for_signal("stop"), late=late)
    await ctx.sleep("nap", 60)
    return label


@pytest.mark.parametrize(
    ("seconds", "late", "winner"), [(0.001, 3600, "work"), (8, 3600, "work"), (8, 3, "late")]
)
async def test_the_faster_branch_wins(ff, library, seconds, late, winner) -> None:
    assert await (await ff.submit(races, library, seconds, late)).result() == winner


async def test_a_signal_arrives_meanwhile(ff, library) -> None:
    run = await ff.submit(races, library, 8)
    await run.signal("stop")
    assert await run.result() == "stop"


async def test_a_slow_library_frees_the_worker_with_a_warning(ff, library) -> None:
    run = await ff.submit(races, library, 100)
    await ff.advance(seconds=11)
    assert await run.state == "suspended"
    (line,) = [line.text async for line in Client(ff.backend).run(run.id).log(follow=False)]
    assert "stands still" in line
