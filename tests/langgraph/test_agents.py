"""LangChain's agents end as they do outside of a task, and pay for each request and tool once."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from langchain.agents import create_agent, middleware
from langchain.tools import ToolRuntime
from langchain_core.language_models import BaseChatModel, GenericFakeChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import CachePolicy, Command
from pydantic import BaseModel

import flowfabric
from flowfabric import App, Context, SyncContext
from flowfabric.contract.errors import Misuse
from flowfabric.langgraph import once_per_node

app = App("agents")
paid: Counter[str] = Counter()
QUESTION = {"messages": "weather for ada@example.com?"}


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


class Report(BaseModel):
    """A structured answer."""

    sunny: bool


class Model(BaseChatModel):
    """Asks for two cities, then for a third, and answers. Each request gets a new text."""

    role: str = "model"
    has_report: bool = False

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **_: Any) -> Model:
        return self.model_copy(
            update={"has_report": any(getattr(each, "name", "") == "Report" for each in tools)}
        )

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        paid[self.role] += 1
        last = messages[-1].tool_call_id if isinstance(messages[-1], ToolMessage) else ""
        cities = {"": ["Rome", "Oslo"], "Bonn": []}.get(last, ["Bonn"]) if self.role == "model" else []
        calls = [{"name": "look_up", "args": {"city": city}, "id": city} for city in cities]
        if self.role == "first":
            calls = [{"name": "hand_off", "args": {}, "id": "1"}]
        if self.has_report and not calls:
            calls = [{"name": "Report", "args": {"sunny": True}, "id": "report"}]
        answer = AIMessage(f"{self.role} {paid[self.role]}", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=answer)])


def look_up(city: str) -> str:
    """Return the weather."""
    paid[city] += 1
    return f"sun in {city}"


OPTIONS = {
    "plain": lambda: {},
    "structured": lambda: {"response_format": Report},
    "summarised": lambda: {
        "middleware": [
            middleware.SummarizationMiddleware(
                Model(role="summary"), trigger=("messages", 4), keep=("messages", 2)
            )
        ]
    },
    "limited": lambda: {
        "middleware": [
            middleware.ModelCallLimitMiddleware(run_limit=2),
            middleware.ToolCallLimitMiddleware(run_limit=2),
        ]
    },
    "redacted": lambda: {"middleware": [middleware.PIIMiddleware("email"), middleware.TodoListMiddleware()]},
}


def agent_of(options: str) -> Any:
    return create_agent(Model(), [look_up], **OPTIONS[options]())


def describe(state: Any) -> list[str]:
    return [repr(state.get("structured_response")), *(each.text for each in state["messages"])]


@app.task(retries=1)
async def asks(ctx: Context, options: str) -> list[str]:
    state = await once_per_node(agent_of(options)).ainvoke(QUESTION)
    await ctx.sleep("start again", 1)
    return describe(state)


@app.task(retries=1)
def asks_plainly(ctx: SyncContext, options: str) -> list[str]:
    state = once_per_node(agent_of(options)).invoke(QUESTION)
    ctx.sleep("start again", 1)
    return describe(state)


@pytest.mark.parametrize("task", [asks, asks_plainly])
@pytest.mark.parametrize("options", OPTIONS)
async def test_an_agent_pays_once(ff: Any, task: Any, options: str) -> None:
    expected = describe(await agent_of(options).ainvoke(QUESTION)), paid.copy()
    paid.clear()
    run = await ff.submit(task, options)
    assert (await run.result(), paid) == expected
    assert not await run.log()


def test_a_crash_repeats_one_tool(ff: Any) -> None:
    ff.crash_at("tools 4")
    assert ff.submit(asks, "plain").result()[-1] == "model 3"
    assert paid == {"model": 3, "Rome": 1, "Oslo": 1, "Bonn": 2}


@app.task(retries=1)
async def asks_people(ctx: Context) -> list[str]:
    approvals = middleware.HumanInTheLoopMiddleware({"look_up": True})
    agent = once_per_node(
        create_agent(Model(), [look_up], middleware=[approvals], checkpointer=InMemorySaver())
    )
    thread: Any = {"configurable": {"thread_id": "1"}}
    state = await agent.ainvoke(QUESTION, thread)
    while "__interrupt__" in state:
        calls = state["__interrupt__"][0].value["action_requests"]
        verdict = await ctx.wait_for_signal(ctx.unique_name("tools"), about=calls)
        decisions = [{"type": "approve" if verdict.approved else "reject"} for _ in calls]
        state = await agent.ainvoke(Command(resume={"decisions": decisions}), thread)
    assert ctx.attempt  # an interrupt is no failure after which a retry would warn of numbered names
    return describe(state)


async def test_people_decide_about_tools(ff: Any) -> None:
    run = await ff.submit(asks_people)
    await run.approve()
    await run.reject()
    assert (await run.result())[-1] == "model 3"
    assert (paid, await run.log()) == ({"model": 3, "Rome": 1, "Oslo": 1}, [])


@app.task
async def remembers(ctx: Context) -> None:
    await lasting.ainvoke(QUESTION, {"configurable": {"thread_id": ctx.execution_id}})
    await ctx.sleep("start again", 1)


lasting = once_per_node(create_agent(Model(role="echo"), checkpointer=InMemorySaver()))


def test_a_lasting_checkpointer_is_named_as_the_cause(ff: Any) -> None:
    run = ff.submit(remembers)
    run.result()
    (warning,) = run.log()
    assert "begin each start at one checkpoint" in warning and "formerly" not in warning


async def review(_: Any) -> None:
    await flowfabric.current_context().sleep("review", 1)


def in_a_row(*nodes: tuple[str, Any]) -> Any:
    return StateGraph(MessagesState).add_sequence(nodes).add_edge(START, nodes[0][0]).compile()


nested = in_a_row(("team", in_a_row(("agent", agent_of("plain")), ("review", review))))


@app.task
async def nests(ctx: Context) -> None:
    await once_per_node(nested, besides="review").ainvoke(QUESTION)


def test_subgraphs_have_steps_of_their_own(ff: Any) -> None:
    run = ff.submit(nests)
    run.result()
    assert paid == {"model": 3, "Rome": 1, "Oslo": 1, "Bonn": 1}
    assert run.steps()[0].name == "team/agent/model 1"


def hand_off(runtime: ToolRuntime) -> Command:
    """Pass the conversation on."""
    answer = ToolMessage("passed on", tool_call_id=runtime.tool_call_id)
    return Command(
        graph=Command.PARENT, goto="other", update={"messages": [*runtime.state["messages"], answer]}
    )


@app.task
async def hands_off(ctx: Context) -> list[str]:
    model = Model(role="first")
    team = in_a_row(("first", create_agent(model, [hand_off])), ("other", says("done")))
    state = await once_per_node(team).ainvoke({"messages": "hello"})
    await ctx.sleep("start again", 1)
    return describe(state)


def test_a_handoff_repeats_no_message(ff: Any) -> None:
    """The tool returns the question, which has a new id at each start and is not in the tool's input."""
    assert ff.submit(hands_off).result() == ["None", "hello", "first 1", "passed on", "done"]


def says(text: str) -> Any:
    return create_agent(GenericFakeChatModel(messages=iter([text])))


@app.task
async def streams(ctx: Context) -> None:
    graph = in_a_row(("plan", says("I will pay")), ("review", review), ("report", says("I have paid")))
    tokens = once_per_node(graph, besides="review").astream(QUESTION, stream_mode="messages", subgraphs=True)
    async for _, (token, _) in tokens:
        if isinstance(token, AIMessageChunk) and token.text.strip():
            await ctx.stream(token.text)


def test_no_token_is_lost_after_the_wait_of_a_node(ff: Any) -> None:
    run = ff.submit(streams)
    run.result()
    assert " ".join(run.stream()) == "I will pay I have paid"


def test_graphs_share_no_cached_results() -> None:
    def greet(_: Any) -> Any:
        return {"messages": "hello"}

    def part(_: Any) -> Any:
        return {"messages": "bye"}

    cache = InMemoryCache()
    nodes = (
        StateGraph(MessagesState).add_node("say", each, cache_policy=CachePolicy()) for each in (greet, part)
    )
    graphs = (once_per_node(each.add_edge(START, "say").compile(cache=cache)) for each in nodes)
    assert [each.invoke({"messages": []})["messages"][0].text for each in graphs] == ["hello", "bye"]


def test_mistakes_are_named() -> None:
    with pytest.raises(Misuse, match="no node 'reviews'; it has: agent, model, review, team, tools"):
        once_per_node(nested, besides=["reviews"])
    with pytest.raises(Misuse, match=r"call compile\(\) first"):
        once_per_node(nested.builder)
