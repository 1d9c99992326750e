"""An agent or graph in a race works between its steps, and must not lose for that."""

from __future__ import annotations

import asyncio
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel as Model

from flowfabric import App, Context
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


def graph_of(seconds: float):
    async def route(state: State) -> list[str]:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
        return ["count"] * (state["count"] < 2)

    graph = StateGraph(State).add_node("count", once(count))
    graph.add_conditional_edges(START, route).add_conditional_edges("count", route)
    return graph.compile()


def agent_of(seconds: float):
    async def instruct() -> str:
        return await asyncio.sleep(seconds, "be brief")  # sleeps: by virtual time

    return Agent(Model(), name="agent", instructions=instruct, capabilities=[FlowFabricDurability()])


async def stream_graph(seconds: float) -> None:
    async for _ in graph_of(seconds).astream({"count": 0}):
        pass


async def stream_agent(seconds: float) -> None:
    async with agent_of(seconds).run_stream("hi") as result:
        await result.get_output()


LIBRARIES = {
    "graph": lambda seconds: graph_of(seconds).ainvoke({"count": 0}),
    "agent": lambda seconds: agent_of(seconds).run("hi"),
    "streamed graph": stream_graph,
    "streamed agent": stream_agent,
}
each_library = pytest.mark.parametrize("library", LIBRARIES)


@app.task
async def races(ctx: Context, library: str, seconds: float, late: float = 3600) -> str:
    work = LIBRARIES[library](seconds)
    label, _ = await ctx.first("race", work=work, stop=ctx.wait_for_signal("stop"), late=late)
    await ctx.sleep("nap", 60)
    return label


@pytest.mark.parametrize(
    ("seconds", "late", "winner"), [(0.001, 3600, "work"), (8, 3600, "work"), (8, 3, "late")]
)
@each_library
async def test_the_faster_branch_wins(ff, library, seconds, late, winner) -> None:
    assert await (await ff.submit(races, library, seconds, late)).result() == winner


@each_library
async def test_a_signal_arrives_meanwhile(ff, library) -> None:
    run = await ff.submit(races, library, 8)
    await run.signal("stop")
    assert await run.result() == "stop"


@each_library
async def test_a_slow_library_frees_the_worker_with_a_warning(ff, library) -> None:
    run = await ff.submit(races, library, 100)
    await ff.advance(seconds=11)
    assert await run.state == "suspended"
    (line,) = await run.log()
    assert "stands still" in line


@app.task
async def has_a_stop_button(ctx: Context, library: str) -> bool:
    work, stop = map(asyncio.create_task, (LIBRARIES[library](1), ctx.wait_for_signal("stop", timeout="1h")))
    await asyncio.wait((work, stop), return_when=asyncio.FIRST_COMPLETED)
    stop.cancel()
    await ctx.sleep("nap", 60)
    return stop.cancelled() and not work.exception()


@each_library
async def test_it_wins_a_race_of_asyncio(ff, library) -> None:
    assert await (await ff.submit(has_a_stop_button, library)).result()


@app.task
async def listens_meanwhile(ctx: Context, library: str) -> bool:
    stop = asyncio.create_task(ctx.wait_for_signal("stop", timeout="1h"))
    await LIBRARIES[library](1)
    return stop.cancel()


@each_library
async def test_it_ends_beside_a_wait_in_the_background(ff, library) -> None:
    assert await (await ff.submit(listens_meanwhile, library)).result()


@app.task
async def waits_inside(ctx: Context, place: str) -> None:
    async def wait(state: State) -> None:
        await ctx.first("reply", answer=ctx.wait_for_signal("go"), late="1h")

    if place == "node":
        await StateGraph(State).add_node(wait).add_edge(START, "wait").compile().ainvoke({"count": 0})
    async with agent_of(0).run_stream("hi"):
        await wait({"count": 0})


@pytest.mark.parametrize("place", ["node", "open stream"])
async def test_an_idle_one_frees_the_worker_at_once(ff, place) -> None:
    assert await (await ff.submit(waits_inside, place)).state == "suspended"
