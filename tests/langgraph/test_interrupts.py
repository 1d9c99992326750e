"""Nodes that call `interrupt` run as often as without FlowFabric, and each question gets its own answer.

`FLOWFABRIC_GRAPH_SEEDS` sets the number of random graphs. In 1% of them LangGraph itself mixes up answers without ids.
"""

from __future__ import annotations

import operator
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Annotated, Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, RetryPolicy, interrupt
from pydantic import ValidationError

from flowfabric import App, Context, StepFailed, SyncContext, TaskFailed, current_context
from flowfabric.langgraph import once, once_per_node
from flowfabric.worker.replay import by_input
from tests.langgraph import test_agents as agents

SEEDS = int(os.environ.get("FLOWFABRIC_GRAPH_SEEDS", "10"))
THREAD: Any = {"configurable": {"thread_id": "1"}}
AGAIN = RetryPolicy(initial_interval=0.001, jitter=False, retry_on=ConnectionError)
app = App("interrupts")
begun: Counter[str] = Counter()
failed: set[str] = set()
caught: set[str] = set()
saver = InMemorySaver()


@pytest.fixture
def flowfabric_app() -> App:
    for each in (begun, failed, caught, agents.paid):
        each.clear()
    saver.delete_thread("1")
    return app


class State(TypedDict):
    found: Annotated[list[str], operator.add]


def ask(question: str) -> str:
    answer = interrupt(question, response_schema=str)
    assert answer == f"yes to {question}"
    return answer


def node_of(name: str, kind: str, questions: int, is_plain: bool) -> Any:
    def work(_: Any) -> State:
        begun[name] += 1
        found = [name, *(ask(f"{name}, {number}") for number in range(questions))]
        if kind == "fails" and current_context() and name not in failed:
            failed.add(name)
            begun[name] -= 1
            raise ValueError
        begun[f"{name}, answered"] += 1
        if kind == "is caught" or (kind == "tries again" and begun[f"{name}, answered"] == 1):
            raise ConnectionError
        return {"found": found}

    async def on_loop(state: Any) -> State:
        return work(state)

    def catch(state: Any) -> State:
        caught.add(name)
        with suppress(ConnectionError):
            once(work)(state)
        return {"found": [ask(f"{name}, last")]}

    return catch if kind == "is caught" else once(work if is_plain else on_loop)


def graph_of(chance: random.Random, is_plain: bool, prefix: str = "n") -> StateGraph[Any]:
    """Draw a tree of nodes and subgraphs."""
    graph, above = StateGraph(State), [START]
    for number in range(chance.randint(2, 3)):
        name = f"{prefix}{number}"
        kind = chance.choice(["asks", "fails", "tries again", "is caught", *["graph"] * (3 - len(prefix))])
        if kind == "graph":
            graph.add_node(name, graph_of(chance, is_plain, name).compile())
        else:
            node = node_of(name, kind, chance.randrange(3), chance.random() < 0.3 or is_plain)
            graph.add_node(name, node, retry_policy=AGAIN)
        graph.add_edge(chance.choice([above[-1], chance.choice(above)]), name)
        above.append(name)
    return graph


def replies(state: dict[str, Any], seed: int) -> tuple[str, Command[Any]]:
    """Answer one of the open questions, by its id or without. Return it, too."""
    first, *others = sorted(state["__interrupt__"], key=lambda each: each.value)
    answer = f"yes to {first.value}"
    return first.value, Command(resume={first.id: answer} if others or seed % 2 else answer)


async def talk(seed: int) -> list[str]:
    graph = graph_of(random.Random(seed), is_plain=False).compile(checkpointer=InMemorySaver())
    state = await graph.ainvoke({"found": []}, THREAD)
    while "__interrupt__" in state:
        question, command = replies(state, seed)
        if ctx := current_context():
            await ctx.sleep(question, 1)
        state = await graph.ainvoke(command, THREAD)
    return state["found"]


@app.task(retries=100, backoff="1s")
async def on_loop(ctx: Context, seed: int) -> list[str]:
    found = await talk(seed)
    await ctx.sleep("rest", 1)
    return found


@app.task(retries=100, backoff="1s")
def in_threads(ctx: SyncContext, seed: int) -> list[str]:
    graph = graph_of(random.Random(seed), is_plain=True).compile(checkpointer=InMemorySaver())
    state = graph.invoke({"found": []}, THREAD)
    while "__interrupt__" in state:
        question, command = replies(state, seed)
        ctx.sleep(question, 1)
        state = graph.invoke(command, THREAD)
    ctx.sleep("rest", 1)
    return state["found"]


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_graph_ends_alike(ff, seed, monkeypatch) -> None:
    for name in ("PATIENCE_ALONE_S", "PATIENCE_MAX_S"):  # threads take real time, also on a busy machine
        monkeypatch.setattr(by_input, name, 60)
    expected, needed = await talk(seed), begun.copy()
    begun.clear()
    run = await ff.submit(on_loop if seed % 3 else in_threads, seed=seed)
    assert await run.result() == expected
    # A caught failure may be forgotten with the failure that ends an attempt.
    assert not needed - begun and all(failed and name.split(",")[0] in caught for name in begun - needed)
    assert not [line for line in await run.log() if "came before" not in line]  # threads have no order


def in_a_row(*nodes: Any, checkpointer: Any = None) -> Any:
    graph = StateGraph(State).add_sequence([(f"node{at}", each) for at, each in enumerate(nodes)])
    return graph.add_edge(START, "node0").compile(checkpointer=checkpointer)


@app.task(retries=1)
async def corrects(ctx: Context, is_by_id: bool) -> list[str]:
    graph = in_a_row(node_of("pay", "asks", 2, is_plain=False), checkpointer=InMemorySaver())
    state = await graph.ainvoke({"found": []}, THREAD)
    for number, answer in enumerate([5, "yes to pay, 0", "yes to pay, 1"]):
        await ctx.sleep(f"answer {number}", 1)
        with suppress(ValidationError, StepFailed):
            resume = {state["__interrupt__"][0].id: answer} if is_by_id else answer
            state = await graph.ainvoke(Command(resume=resume), THREAD)
    return state["found"]


@pytest.mark.parametrize("is_by_id", [False, True])
def test_an_invalid_answer_can_be_corrected(ff, is_by_id) -> None:
    assert ff.submit(corrects, is_by_id).result() == ["pay", "yes to pay, 0", "yes to pay, 1"]
    assert begun["pay"] == 4


@app.task
async def takes_a_turn(ctx: Context, answer: str | None) -> None:
    inner = in_a_row(*(node_of(name, "asks", 1, is_plain=False) for name in ("plan", "pay")))
    graph = in_a_row(inner, checkpointer=saver)

    async def latest() -> Any:
        return (await graph.aget_state(THREAD)).config

    config = await ctx.step("checkpoint", latest)
    await graph.ainvoke(Command(resume=answer) if answer else {"found": []}, config)
    await ctx.sleep("rest", 1)


def test_a_later_start_gives_no_answer_to_the_next_question(ff) -> None:
    ff.submit(takes_a_turn, None).result()
    with pytest.raises(TaskFailed, match="answer an interrupt in the run that got it"):
        ff.submit(takes_a_turn, "yes to plan, 0").result()
    assert begun["pay"] == 1


@app.task(retries=2)
async def wraps_a_graph(ctx: Context) -> None:
    inner = in_a_row(node_of("pay", "asks", 1, is_plain=False))
    await in_a_row(once(inner), checkpointer=InMemorySaver()).ainvoke({"found": []}, THREAD)


def test_a_graph_inside_of_a_step_cannot_interrupt(ff) -> None:
    run = ff.submit(wraps_a_graph)
    with pytest.raises(
        TaskFailed, match="node 'node0' is one step, so a graph inside of it cannot interrupt"
    ):
        run.result()
    assert len(run.attempts()) == 1


@app.task(retries=1)
async def asks_per_call(ctx: Context) -> list[str]:
    approvals = HumanInTheLoopMiddleware({"look_up": True}, interrupt_mode="per_call")
    agent = once_per_node(
        create_agent(agents.Model(), [agents.look_up], middleware=[approvals], checkpointer=InMemorySaver())
    )
    state = await agent.ainvoke(agents.QUESTION, THREAD)
    while "__interrupt__" in state:
        call = min(state["__interrupt__"], key=lambda each: each.value["tool_call_id"])
        verdict = await ctx.wait_for_signal(call.value["tool_call_id"], about=call.value)
        decision = {"type": "approve" if verdict.approved else "reject"}
        state = await agent.ainvoke(Command(resume={call.id: decision}), THREAD)
    return agents.describe(state)


@pytest.mark.parametrize("crash_at", ["", "tools 6 (2)"])
async def test_people_decide_about_each_call_of_a_tool(ff, crash_at) -> None:
    if crash_at:
        ff.crash_at(crash_at)
    run = await ff.submit(asks_per_call)
    await run.reject()
    await run.approve()
    await run.approve()
    assert (await run.result())[-1] == "model 3"
    assert agents.paid == {"model": 3, "Rome": 1, "Bonn": 1 + bool(crash_at)}
    assert not await run.log()
