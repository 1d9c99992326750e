"""A deploy in the middle of a graph repeats no node."""

from __future__ import annotations

import operator
from collections import OrderedDict
from fractions import Fraction
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import Send

from flowfabric import Context
from flowfabric.langgraph import once
from flowfabric.worker.input_digests import digest_input
from tests.worker.test_handover import deploy, paid, pay


class State(TypedDict):
    done: Annotated[list[int], operator.add]


async def buy(number: int) -> State:
    return {"done": [await pay(number, 7 - number % 3)]}


def test_nodes_side_by_side() -> None:
    graph = StateGraph(State).add_node("buy", once(buy)).add_node("plan", lambda _: None)
    graph.add_edge(START, "plan").add_edge("buy", "plan")
    graph.add_conditional_edges(
        "plan", lambda state: [Send("buy", n) for n in range(len(state["done"]), 30)[:3]]
    )

    async def shop(ctx: Context) -> list[int]:
        return (await graph.compile().ainvoke({"done": []}))["done"]

    assert deploy(shop)[:2] == ([*range(30)], 2) and sorted(paid.elements()) == [*range(30)]


def test_digests_stay_as_runs_have_noted_them() -> None:
    value = {"b": [None, True, 1, 1.5, "ä", b"x", ()], "a": OrderedDict(z={2, 1}, y=Fraction(1, 3))}
    assert digest_input(value) == "9db90841a94bf7cb"
