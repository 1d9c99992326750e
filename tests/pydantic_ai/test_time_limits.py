"""The time limits of an agent and of its requests decide the same at each start of the task."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import nullcontext, suppress
from datetime import UTC, datetime

import pytest
from pydantic_ai import Agent, ModelHTTPError, ModelRateLimitError, Tool
from pydantic_ai.capabilities import ModelFallback, RetryOnModelErrors
from pydantic_ai.exceptions import ModelRequestTimeout, RunTimedOut
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import App, Context
from flowfabric.pydantic_ai import FlowFabricDurability
from flowfabric.pydantic_ai.request_limits import RequestLimit

app = App("agents")
begun: Counter[str] = Counter()
seen: list[object] = []


@pytest.fixture
def flowfabric_app() -> App:
    begun.clear()
    seen.clear()
    return app


async def work(text: str) -> str:
    """Some work hangs or fails at its first time."""
    begun[text] += 1
    if "busy" in text and begun[text] == 1:
        headers = {"retry-after": "58" if "long" in text else "1"}
        raise ModelHTTPError.for_category(
            ModelRateLimitError, status_code=429, model_name="model", headers=headers
        )
    await asyncio.sleep(600 if text.endswith("hangs") and begun[text] == 1 else 1)  # sleeps: by virtual time
    return text


async def answer(messages, _) -> ModelResponse:
    """The prompt `tool text` calls a tool. A single word is the model's own work."""
    tool, _, text = messages[0].parts[0].content.partition(" ")
    if text and len(messages) == 1:
        return ModelResponse(parts=[ToolCallPart(tool, {"text": text})])
    return ModelResponse(parts=[TextPart(await work(f"after {text}." if text else tool))])


async def delegate(text: str) -> str:
    return (await agent.run(f"work inner {text}")).output


async def hurry(text: str) -> str:
    with suppress(RunTimedOut):
        await agent.run("work hurried hangs", timeout=5)
    return text


tools = [work, Tool(work, name="risky", requires_approval=True)]
tools += [Tool(each, durable=False) for each in (delegate, hurry)]
retries = RetryOnModelErrors(max_attempts=2, initial_delay=1)
agent = Agent(
    FunctionModel(answer), name="agent", tools=tools, capabilities=[FlowFabricDurability(), retries]
)


@agent.output_validator
async def check(text: str) -> str:
    await asyncio.sleep(600 if text == "checked" else 0)  # sleeps: by virtual time
    return text


async def ask(prompt: str) -> str:
    try:
        return (await agent.run(prompt, timeout=60)).output
    except RunTimedOut as error:
        return f"late after {len(error.all_messages())} messages"
    except ModelRateLimitError:
        return "too busy"


@app.task(retries=1)
async def asks(ctx: Context, prompts: list[str]) -> list[str]:
    """Goes on after the deadline twice: after a wait, and in a second attempt."""
    seen.append(found := await asyncio.gather(*map(ask, prompts)))
    await ctx.step("note", work, "note")
    await ctx.sleep("rest", "1h")
    if not ctx.attempt:
        raise ConnectionError
    return found


ENDS = {
    "quick": "quick",
    "busy": "busy",
    "work a": "after a.",
    "delegate b": "after b.",
    "hurry busy": "after busy.",
    "hurry long busy": "too busy",
    "hangs": "late",
    "checked": "late",
    "work c hangs": "late",
    "delegate d hangs": "late",
}


@pytest.mark.parametrize(
    "prompts", [*([each] for each in ENDS), [each for each in ENDS if "hurry" not in each]], ids=str
)
async def test_an_agent_ends_alike_after_its_deadline(ff, prompts: list[str]) -> None:
    run = await ff.submit(asks, prompts=prompts)
    found = await run.result()
    assert [each.partition(" after")[0] for each in found] == [ENDS[each] for each in prompts]
    assert len(seen) >= 3 and all(each == found for each in seen)
    assert {
        name: times for name, times in begun.items() if times != 1 + ("busy" in name and "long" not in name)
    } == {}
    assert await run.log() == []


@pytest.mark.parametrize(("seconds", "end"), [(30, "after a."), (90, "late")])
async def test_a_wait_for_approval_counts(ff, seconds: int, end: str) -> None:
    run = await ff.submit(asks, prompts=["risky a"])
    await ff.advance(seconds=seconds)
    await run.approve(by="anna")
    assert (await run.result())[0].startswith(end)
    assert begun["a"] == (end != "late") and all(each == seen[0] for each in seen)
    assert await run.log() == []


@app.task(retries=1, backoff="10m")
async def insists(ctx: Context, *, cleans_up: bool) -> str:
    try:
        return (await agent.run("work a hangs", timeout=60)).output
    finally:
        if cleans_up:
            await ctx.step("clean up", work, "clean up")


@pytest.mark.parametrize("cleans_up", [False, True])
async def test_a_retry_has_the_whole_time(ff, *, cleans_up: bool) -> None:
    run = await ff.submit(insists, cleans_up=cleans_up)
    assert await run.result() == "after a hangs."
    assert begun["a hangs"] == 2


@app.task
async def was_under_way(ctx: Context) -> str:
    if not ctx.is_resumed:
        await ctx.step("agent: begin", lambda: datetime(2000, 1, 1, tzinfo=UTC))
        await ctx.sleep("upgrade", 1)
    with suppress(RunTimedOut):
        return (await agent.run("quick", timeout=60)).output
    return "late"


async def test_a_run_of_an_earlier_version_keeps_its_deadline(ff) -> None:
    assert await (await ff.submit(was_under_way)).result() == "late"


async def spare(*_) -> ModelResponse:
    return ModelResponse(parts=[TextPart(await work("spare"))])


SPARE = FunctionModel(spare)
HASTY = {
    "alone": Agent(
        FunctionModel(answer, model_name="slow"), name="hasty", capabilities=[FlowFabricDurability()]
    ),
    "with a spare": Agent(
        FunctionModel(answer),
        name="hasty",
        capabilities=[FlowFabricDurability(models={"spare": SPARE}), ModelFallback(SPARE)],
    ),
}


@app.task
async def asks_hastily(ctx: Context, how: str) -> None:
    began = asyncio.get_running_loop().time()
    try:
        found = (await HASTY[how].run("hangs", model_settings={"request_timeout": 60})).output
    except ModelRequestTimeout as error:
        found = f"{error.model_name} after {error.timeout}"
    seen.append((found, asyncio.get_running_loop().time() - began >= 60))
    await ctx.sleep("rest", "1h")


@pytest.mark.parametrize(
    ("how", "end", "is_stored_as_cancel"),
    [("alone", "slow after 60", False), ("with a spare", "spare", False), ("with a spare", "spare", True)],
)
async def test_a_request_times_out_again_at_once(ff, monkeypatch, how, end, *, is_stored_as_cancel) -> None:
    """Earlier versions have stored a cancel, as this one does if the time runs out while an answer is stored."""
    if is_stored_as_cancel:
        monkeypatch.setattr(RequestLimit, "inside_step", lambda _: nullcontext())
    run = await ff.submit(asks_hastily, how=how)
    await run.result()
    assert seen == [(end, True), (end, False)]
    assert set(begun.values()) == {1} and await run.log() == []
