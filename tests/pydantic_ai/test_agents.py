"""Agents in handlers: nothing is done twice, people approve, budgets count, and browsers see everything once."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    FunctionToolset,
    ModelHTTPError,
    ModelRateLimitError,
    UsageLimits,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    DynamicCapability,
    HandleDeferredToolCalls,
    Toolset,
    durable_operation,
)
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel
from pydantic_ai.tools import DeferredToolRequests, RunContext

from flowfabric import App, Client, Context, TaskFailed, distinct
from flowfabric.contract.step import StepList
from flowfabric.contract.suspension import SuspensionList, WaitpointRead
from flowfabric.pydantic_ai import FlowFabricDurability, units
from flowfabric.worker import Worker
from tests.pydantic_ai import killed
from tests.worker.rig import opened, until

app = App("agents")
done: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    return app


def calls(*parts: ToolCallPart) -> Any:
    """Make a model that calls tools in its first answer, and says what they returned in its second."""

    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        done["asked"] += 1
        if len(messages) == 1:
            return ModelResponse(parts=parts)
        said = [part.content for part in messages[-1].parts if isinstance(part, ToolReturnPart)]
        return ModelResponse(parts=[TextPart("; ".join(map(str, said)))])

    async def stream(messages: list[ModelMessage], info: AgentInfo) -> Any:
        for index, part in enumerate(answer(messages, info).parts):
            if isinstance(part, ToolCallPart):
                yield {
                    index: DeltaToolCall(
                        part.tool_name, part.args_as_json_str(), tool_call_id=part.tool_call_id
                    )
                }
            else:
                for word in part.content.split():
                    yield f"{word} "

    return FunctionModel(answer, stream_function=stream)


def publishes(**how: Any) -> Agent[None, str]:
    """Make an agent with two calls of a tool that needs approval."""
    model = calls(*(ToolCallPart("publish", {"text": text}, tool_call_id=text) for text in ("sun", "rain")))
    agent = Agent(model, name="editor", system_prompt="Be brief.", capabilities=[FlowFabricDurability(**how)])

    @agent.tool_plain(requires_approval=True)
    def publish(text: str) -> str:
        done[text] += 1
        return f"published {text}"

    return agent


editor = publishes(stream=True, approval_timeout="3d")
careful = publishes(signers=distinct(2))


@app.task
async def edit(ctx: Context) -> str:
    return (await editor.run("weather?")).output


@app.task(budget="model")
async def edit_within_budget(ctx: Context) -> str:
    return (await editor.run("weather?")).output


@app.task
async def edit_carefully(ctx: Context) -> str:
    return (await careful.run("weather?")).output


async def test_what_a_killed_agent_has_done_stays_done(tmp_path: Path) -> None:
    """Of two tools only the one that SIGKILL cut off is called again, and no schema is built on the event loop."""
    async with opened() as (_, backend), Worker(backend, killed.app):
        run = await Client(backend).submit(killed.report, path=str(tmp_path))

        async def has_rome() -> bool:
            return any("Rome" in step.name for step in await run.steps())

        await until(has_rome)
        (tmp_path / "kill").touch()
        assert await run.result(timeout="60s") == "it is sunny"
    log = Counter((tmp_path / "log").read_text().splitlines())
    assert log == {"model 0": 1, "Rome": 1, "Oslo": 2, "model 1": 1}


async def test_people_approve_tools_one_by_one(ff) -> None:
    """They see what is to be called with which arguments; the model is told who refused what, and why."""
    run = await ff.submit(edit)
    store = ff.backend.suspension
    asked = {}
    for each in (await store.list(SuspensionList())).suspensions[0].waitpoints:
        read = WaitpointRead(execution_id=run.id, waitpoint_id=each.waitpoint_id)
        asked[each.key] = msgspec.json.decode((await store.read_waitpoint(read)).about.data)
    assert asked == {
        "approve publish": {"tool": "publish", "arguments": {"text": "sun"}},
        "approve publish (2)": {"tool": "publish", "arguments": {"text": "rain"}},
    }
    await run.approve("approve publish", by="anna")
    assert await run.state == "suspended"
    await run.reject("approve publish (2)", reason="too wet", by="ben")
    assert await run.result() == "published sun; too wet "
    assert done == {"asked": 2, "sun": 1}


async def test_approval_may_take_two_people_or_end_in_time(ff) -> None:
    """The options are those of any wait; what nobody has approved in time is denied."""
    run = await ff.submit(edit_carefully)
    for key in ("approve publish", "approve publish (2)"):
        await run.approve(key, by="anna")
        assert await run.state == "suspended"
        await run.approve(key, by="ben")
    assert await run.result() == "published sun; published rain"
    run = await ff.submit(edit)
    await ff.advance(days=3)
    assert "Nobody has approved this in time" in await run.result()


async def test_a_browser_sees_the_output_once(ff) -> None:
    """Events are frames of the run's stream, and none comes again after a wait."""
    run = await ff.submit(edit)
    await run.approve("approve publish", by="anna")
    await run.approve("approve publish (2)", by="anna")
    await run.result()
    events = await run.stream()
    text = "".join(
        event["part"]["content"] if event["event_kind"] == "part_start" else event["delta"]["content_delta"]
        for event in events
        if event["event_kind"] in ("part_start", "part_delta") and "content" in str(event)
    )
    assert text == "published sun; published rain "
    results = [
        each["tool_call_id"]
        for event in events
        if (each := event.get("part", {})).get("part_kind") == "tool-return"
    ]
    assert sorted(results) == ["rain", "sun"]


async def test_usage_counts_in_budgets_and_on_the_dashboard(ff) -> None:
    """Each request reports its tokens; its step shows prompts, answers and tools."""
    await ff.client.budgets.set("model", {"tokens": 1_000_000, "calls": 1_000})
    run = await ff.submit(edit_within_budget)
    await run.approve("approve publish", by="anna")
    await run.approve("approve publish (2)", by="anna")
    await run.result()
    journal = await ff.backend.step.list(StepList(execution_id=run.id))
    models = [step.model for step in journal.steps if step.model is not None]
    used = (await ff.client.budgets.describe("model")).used
    assert [model.tool_calls for model in models] == [2, 0]
    assert used == {"calls": 2, "tokens": sum(model.input_tokens + model.output_tokens for model in models)}
    first = next(step.value for step in await run.steps() if step.name == "editor: model 1")
    assert first["messages"] == [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "weather?"},
    ]


# Errors ---------------------------------------------------------------------------------------------------------------


def busy(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    done["busy"] += 1
    if done["busy"] > 2:
        return ModelResponse(parts=[TextPart("at last")])
    raise ModelHTTPError.for_category(
        ModelRateLimitError, status_code=429, model_name="busy", headers={"retry-after": "7"}
    )


impatient = Agent(FunctionModel(busy), name="impatient", capabilities=[FlowFabricDurability()])


@app.task
async def notices(ctx: Context) -> list[str]:
    try:
        await impatient.run("weather?")
    except ModelRateLimitError as error:
        found = [type(error).__name__, str(isinstance(error, ModelHTTPError)), str(error.retry_after)]
    await ctx.sleep("a while", "1h")
    return found


@app.task(retries=3, backoff="1s")
async def insists(ctx: Context) -> str:
    return (await impatient.run("weather?")).output


async def test_errors_of_models_keep_their_types(ff) -> None:
    """A handler catches the same error after a restart; one that it lets pass has the next attempt ask again."""
    assert await (await ff.submit(notices)).result() == ["ModelRateLimitError", "True", "7.0"]
    assert done["busy"] == 1
    run = await ff.submit(insists)
    assert await run.result() == "at last"
    assert len(await run.attempts()) == 2


@app.task(retries=3)
async def limited(ctx: Context) -> str:
    return (await editor.run("weather?", usage_limits=UsageLimits(request_limit=0))).output


@app.task
def plain() -> str:
    return asyncio.run(editor.run("weather?")).output


async def test_what_no_retry_mends_ends_the_run_at_once(ff) -> None:
    """A usage limit is the same for each attempt. In a plain task nothing would be kept, which is said."""
    run = await ff.submit(limited)
    with pytest.raises(TaskFailed, match="UsageLimitExceeded"):
        await run.result()
    assert len(await run.attempts()) == 1
    with pytest.raises(TaskFailed, match="make the task async"):
        await (await ff.submit(plain)).result()


doubter = Agent("test", name="doubter", capabilities=[FlowFabricDurability()])
doubter.tool_plain(lambda: "sun", name="forecast")


@doubter.tool
def transfer(ctx: RunContext) -> str:
    if not ctx.tool_call_approved:
        raise ApprovalRequired
    return "paid"


@app.task(retries=1)
async def doubts(ctx: Context) -> None:
    await doubter.run("pay")
    await ctx.step(ctx.unique_name("note"), list)
    assert ctx.attempt


async def test_a_retry_takes_no_approval_for_a_failed_branch(ff) -> None:
    run = await ff.submit(doubts)
    await run.approve()
    await run.result()
    assert not await run.log()


class Summaries(AbstractCapability):
    """A hook that pays for something before each request."""

    id = "summaries"

    @durable_operation(name="summarise")
    async def before_model_request(
        self, ctx: RunContext, request_context: ModelRequestContext
    ) -> ModelRequestContext:
        done["summarised"] += 1
        return request_context


def look_up() -> str:
    return "sun"


dynamic = DynamicCapability(lambda _: Toolset(FunctionToolset([look_up], id="tools")), id="dynamic")
summariser = Agent("test", name="summariser", capabilities=[FlowFabricDurability(), Summaries(), dynamic])


@app.task
async def summarises(ctx: Context) -> None:
    await summariser.run("weather?")
    await ctx.sleep("a while", "1h")


async def test_a_durable_hook_runs_once_beside_dynamic_tools(ff) -> None:
    """Their definitions have another random id at each start."""
    await (await ff.submit(summarises)).result()
    assert done["summarised"] == 2


class Scores(AbstractCapability):
    """A hook that has two forms of a request scored side by side."""

    id = "scores"

    @durable_operation(name="score")
    async def score(self, ctx: RunContext, request_context: ModelRequestContext) -> ModelRequestContext:
        tokens = request_context.model_settings["max_tokens"]
        await asyncio.sleep(tokens)  # sleeps: by virtual time
        done["scored"] += 1
        return replace(request_context, model_settings={"seed": tokens})

    async def before_model_request(
        self, ctx: RunContext, request_context: ModelRequestContext
    ) -> ModelRequestContext:
        forms = (replace(request_context, model_settings={"max_tokens": each}) for each in (9, 1))
        scored = await asyncio.gather(*(self.score(ctx, form) for form in forms))
        done[str([each.model_settings["seed"] for each in scored])] += 1
        return request_context


scorer = Agent("test", name="scorer", capabilities=[FlowFabricDurability(), Scores(), dynamic])


@app.task
async def scores(ctx: Context) -> None:
    await scorer.run("weather?")
    await ctx.wait_for_signal("go")


@pytest.mark.parametrize(("changed", "scored"), [((), 4), ((9,), 4), ((1,), 4), ((9, 1), 8)])
async def test_durable_hooks_side_by_side_swap_no_results(ff, monkeypatch, changed, scored) -> None:
    """An upgrade of the library changes digests."""

    def upgraded(key: tuple, digest=units._digest) -> str:
        is_changed = any(f"'max_tokens': {each}" in str(key[1:2]) for each in changed)
        return digest(key)[::-1] if is_changed else digest(key)

    run = await ff.submit(scores)
    await ff.advance(minutes=1)
    monkeypatch.setattr(units, "_digest", upgraded)
    await run.signal("go")
    await run.result()
    assert done == {"[9, 1]": 4, "scored": scored}


# Agents in agents, and answers from outside ---------------------------------------------------------------------------

outer = Agent(
    calls(ToolCallPart("delegate", {}, tool_call_id="d")), name="outer", capabilities=[FlowFabricDurability()]
)


@outer.tool_plain
async def delegate() -> str:
    return (await impatient.run("weather?")).output


@app.task(budget="model")
async def delegates(ctx: Context) -> str:
    done["busy"] = 2  # the next request is answered
    return (await outer.run("weather?")).output


async def test_an_agent_in_a_tool_is_part_of_its_step(ff) -> None:
    """It has no steps of its own, and what it uses counts all the same."""
    await ff.client.budgets.set("model", {"calls": 1_000})
    run = await ff.submit(delegates)
    assert await run.result() == "at last"
    assert [step.name for step in await run.steps()] == [
        "outer: model 1",
        "outer: delegate d",
        "outer: model 2",
    ]
    assert (await ff.client.budgets.describe("model")).used == {"calls": 3}


tokens: list[str] = []


def tell(ctx: RunContext[None], requests: DeferredToolRequests, token: str) -> None:
    tokens.append(token)


asks_elsewhere = Agent(
    calls(ToolCallPart("publish", {}, tool_call_id="p")),
    name="asks elsewhere",
    capabilities=[HandleDeferredToolCalls(tell, id="ask"), FlowFabricDurability()],
)


@asks_elsewhere.tool_plain(requires_approval=True)
def publish() -> str:
    return "published"


@app.task
async def publishes_elsewhere(ctx: Context) -> str:
    return (await asks_elsewhere.run("weather?")).output


@pytest.fixture
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "0" * 64)


async def test_an_answer_comes_by_its_token(secret: None, ff) -> None:
    """A handler of pydantic-ai's own hands the token on, once; whoever has it answers."""
    tokens.clear()
    run = await ff.submit(publishes_elsewhere)
    assert await run.state == "suspended"
    assert await ff.client.signal(tokens[0], {"approvals": {"p": True}})
    assert await run.result() == "published"
    assert len(tokens) == 1
