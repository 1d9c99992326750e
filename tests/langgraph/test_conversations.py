"""A graph of messages ends after a wait as it does without FlowFabric, although its messages get new ids."""

from __future__ import annotations

from typing import Any

import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command

from flowfabric import App, Context, SyncContext
from flowfabric.langgraph import once

app = App("conversations")
paid: list[str] = []
TOKENS = {"input_tokens": 2, "output_tokens": 3, "total_tokens": 5}


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


def answer(state: MessagesState) -> Any:
    paid.append("answer")
    return {
        "messages": [
            AIMessage(
                f"answer {len(state['messages'])}",
                usage_metadata=TOKENS,
                response_metadata={"model_name": "m"},
            )
        ]
    }


def append(state: MessagesState) -> Any:
    state["messages"] += answer(state)["messages"]
    return state


def graph_of(*nodes: Any) -> Any:
    graph = StateGraph(MessagesState).add_sequence([(f"node{at}", each) for at, each in enumerate(nodes)])
    return graph.add_node("other", once(answer)).add_edge(START, "node0").compile()


NODES = {
    "returns all": lambda state: {"messages": state["messages"] + answer(state)["messages"]},
    "appends": append,
    "removes": lambda state: {"messages": [RemoveMessage(each.id) for each in state["messages"]]},
    "edits": lambda state: Command(update={"messages": HumanMessage("edited", id=state["messages"][0].id)}),
    "is a graph": graph_of(answer),
    "hands off": graph_of(answer, lambda state: Command(graph=Command.PARENT, goto="other", update=state)),
}


def conversation(node: str) -> Any:
    return graph_of(once(answer), once(NODES[node]), once(answer))


def texts(state: Any) -> list[str]:
    return [each.content for each in state["messages"]]


@app.task(retries=2)
async def talks(ctx: Context, node: str) -> list[str]:
    state = await conversation(node).ainvoke({"messages": "hello"})
    await ctx.sleep("rest", 1)
    return texts(state)


@app.task(retries=2)
def talks_plainly(ctx: SyncContext, node: str) -> list[str]:
    state = conversation(node).invoke({"messages": "hello"})
    ctx.sleep("rest", 1)
    return texts(state)


@pytest.mark.parametrize("task", [talks, talks_plainly])
@pytest.mark.parametrize("node", NODES)
def test_a_replay_has_the_same_messages(ff, task, node) -> None:
    """Each answer is paid once, and its tokens count once."""
    expected, answers = texts(conversation(node).invoke({"messages": "hello"})), len(paid)
    run = ff.submit(task, node=node)
    assert run.result() == expected
    assert len(paid) == 2 * answers
    usages = [step.value["usage"] for step in run.steps() if "usage" in (step.value or ())]
    assert sum(each["output_tokens"] for each in usages) == 3 * answers
