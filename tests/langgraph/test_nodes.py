"""Graphs whose nodes are steps: they go on as they would without, also after a wait, when nothing is done again."""

from __future__ import annotations

import operator
import time
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.tools import tool
from langgraph.graph import END, START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, RetryPolicy, Send
from pydantic import BaseModel

import flowfabric
from flowfabric import App, Context, SyncContext, TaskFailed
from flowfabric.langgraph import once

app = App("desk")
done: Counter[str] = Counter()


class Size(Enum):
    """How much."""

    LARGE = "large"


class Order(BaseModel):
    """What somebody wants."""

    cents: int
    size: Size = Size.LARGE


@dataclass
class Place:
    """Where."""

    town: str


class Pair(NamedTuple):
    """Two."""

    left: int
    right: int


class State(TypedDict):
    """What nodes have found."""

    found: Annotated[list[Any], operator.add]


VALUES = [
    {"a": [1, 2.5, None, "x"], "langgraph": True},
    Order(cents=5),
    [Order(cents=7), Place("Rome"), Size.LARGE],
    Pair(1, 2),
    {1: "one"},
    [date(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC)],
    HumanMessage("hello", id="1"),
    b"\xff",
    {1, 2},
]


async def ask(state: State) -> dict[str, list[Any]]:
    """Wait for somebody: the graph begins again then."""
    await flowfabric.current_context().wait_for_signal("review", about=len(state["found"]))
    return {"found": []}


def graph_of(retry_on: type = KeyError, **nodes: Any) -> Any:
    """Make a graph of nodes, one after the other."""
    graph, before = StateGraph(State), START
    # With jitter a retry may come more than a second later, after `ff.submit` has returned.
    again = RetryPolicy(initial_interval=0, jitter=False, retry_on=retry_on)
    for name, node in nodes.items():
        graph.add_node(name, node, retry_policy=again)
        graph.add_edge(before, name)
        before = name
    graph.add_edge(before, END)
    return graph.compile()


async def various(state: State) -> dict[str, list[Any]]:
    done["various"] += 1
    return {"found": VALUES}


def search(state: dict[str, Any]) -> dict[str, list[Any]]:
    """Find the later ones first."""
    time.sleep(0.01 / (1 + state["number"]))  # sleeps: nodes in threads end in another order
    done["search"] += 1
    return {"found": [state["number"]]}


def fan_out(state: State) -> Command[Literal["search"]]:
    return Command(goto=[Send("search", {"number": number}) for number in range(5)])


def failing(state: State) -> dict[str, list[Any]]:
    done["failing"] += 1
    if done["failing"] == 1:
        raise KeyError("not yet")
    return {"found": ["at last"]}


@tool
def add(left: int, right: int) -> int:
    """Add two numbers."""
    done["add"] += 1
    return left + right


async def answer(state: State) -> dict[str, list[Any]]:
    call = {"name": "add", "args": {"left": 1, "right": 2}, "id": "1"}
    usage = {"input_tokens": 5, "output_tokens": 7, "total_tokens": 12}
    return {
        "found": [
            AIMessage("", tool_calls=[call], usage_metadata=usage, response_metadata={"model_name": "m"})
        ]
    }


async def local(state: State) -> dict[str, list[Any]]:
    @dataclass
    class Nowhere:
        town: str

    return {"found": [Nowhere("Rome")]}


def fanned_out() -> Any:
    graph = StateGraph(State)
    graph.add_node("fan_out", once(fan_out))
    graph.add_node("search", once(search))
    graph.add_node("ask", ask)
    graph.add_edge(START, "fan_out")
    graph.add_edge("search", "ask")
    return graph.compile()


graphs = {
    "various": graph_of(various=once(various), ask=ask),
    "fan_out": fanned_out(),
    "failing": graph_of(failing=once(failing), ask=ask),
    "inner": graph_of(search=graph_of(various=once(various)), various=once(various), ask=ask),
    "answer": graph_of(answer=once(answer), tools=once(ToolNode([add], messages_key="found")), ask=ask),
    "persistent": graph_of(Exception, various=once(various), ask=ask),
    "local": graph_of(local=once(local)),
}


@app.task
async def desk(ctx: Context, graph: str) -> str:
    return repr((await graphs[graph].ainvoke({"found": []}))["found"])


@app.task
def plain(ctx: SyncContext) -> str:
    return repr(graph_of(failing=once(failing)).invoke({"found": []})["found"])


@pytest.fixture
def flowfabric_app() -> App:
    """Return the app of these tests."""
    done.clear()
    return app


def test_what_nodes_return_arrives_as_it_was(ff: Any) -> None:
    """Also after a wait, and what is for the graph itself."""
    run = ff.submit(desk, graph="various")
    run.approve()
    assert run.result() == repr(VALUES)
    assert done == {"various": 1}


def test_nodes_that_run_together_keep_their_own_results(ff: Any) -> None:
    """Plain nodes run in threads, in any order."""
    run = ff.submit(desk, graph="fan_out")
    run.approve()
    assert (run.result(), done) == ("[0, 1, 2, 3, 4]", {"search": 5})


def test_a_node_is_tried_again_by_the_type_of_its_error(ff: Any) -> None:
    """The graph sees what the node has raised; in plain tasks as well."""
    run = ff.submit(desk, graph="failing")
    run.approve()
    assert (run.result(), done) == ("['at last']", {"failing": 2})
    done.clear()
    assert ff.submit(plain).result() == "['at last']"


def test_a_graph_in_a_graph_has_steps_of_its_own(ff: Any) -> None:
    """Nodes of the same name do not get each other's results."""
    run = ff.submit(desk, graph="inner")
    run.approve()
    assert done == {"various": 2}


def test_prebuilt_nodes_are_steps_too(ff: Any) -> None:
    """Tools are called once, and what models have used is counted."""
    run = ff.submit(desk, graph="answer")
    run.approve()
    assert "content='3'" in run.result() and done == {"add": 1}


def test_a_type_that_cannot_be_made_again_is_named(ff: Any) -> None:
    """Here, and not only after a wait."""
    with pytest.raises(TaskFailed, match=r"define .*Nowhere in a module"):
        ff.submit(desk, graph="local").result()


def test_a_result_that_cannot_be_read_is_no_reason_for_another_try(ff: Any, monkeypatch: Any) -> None:
    run = ff.submit(desk, graph="persistent")
    ff.advance(seconds=1)
    monkeypatch.delitem(globals(), "Place")
    run.approve()
    with pytest.raises(TaskFailed, match="have the task's module import it"):
        run.result()
    assert done == {"various": 1}


async def test_outside_of_tasks_nothing_changes() -> None:
    """A graph is tested as before."""
    assert (await graphs["local"].ainvoke({"found": []}))["found"][0].town == "Rome"


@app.task
async def scores(ctx: Context) -> str:
    async def score(_: dict) -> dict:
        return {"scores": [float("nan"), float("-inf"), 0.5]}

    found = (
        await StateGraph(dict).add_node("score", once(score)).add_edge(START, "score").compile().ainvoke({})
    )
    await ctx.sleep("start again", 1)
    return str(found["scores"])


def test_numbers_that_json_lacks_are_kept(ff: Any) -> None:
    assert ff.submit(scores).result() == "[nan, -inf, 0.5]"
