"""The lines of the page about the OpenAI Agents SDK make an agent durable; a script plays the model."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any
from unittest.mock import Mock

import httpx2
import pytest
from agents import (
    Agent,
    ModelResponse,
    ModelRetrySettings,
    ModelSettings,
    OpenAIResponsesModel,
    RunConfig,
    Runner,
    Usage,
    retry_policies,
    set_tracing_disabled,
)
from agents.models.interface import Model
from openai import AsyncOpenAI
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText

from flowfabric import App, Context
from tests.docs.pages import ROOT, blocks_of

PAGE = ROOT / "docs" / "integrations" / "openai-agents.md"
asked: Counter[str] = Counter()
RETRY = ModelRetrySettings(max_retries=1, policy=retry_policies.provider_suggested())
PATIENT = Agent("patient", model_settings=ModelSettings(retry=RETRY))
TEXT = {"type": "output_text", "text": "sun", "annotations": []}
LAST = [{"id": "m", "type": "message", "role": "assistant", "status": "completed", "content": [TEXT]}]


class Script(Model):
    """Asks for the weather in two cities at once, then says what it was told."""

    def __init__(self, id_prefix: str = "") -> None:
        self.id_prefix = id_prefix

    async def get_response(self, system_instructions: Any, input: Any, *_: Any, **__: Any) -> ModelResponse:  # noqa: A002 -- the SDK's name
        told = [each["output"] for each in input if isinstance(each, dict) and "output" in each]
        asked["again" if told else "first"] += 1
        if told:
            text = ResponseOutputText(type="output_text", text="; ".join(sorted(told)), annotations=[])
            message = ResponseOutputMessage(
                id="m", type="message", role="assistant", status="completed", content=[text]
            )
            return ModelResponse(output=[message], usage=Usage(), response_id=None)
        calls = [
            ResponseFunctionToolCall(
                type="function_call",
                call_id=self.id_prefix + city,
                name="weather",
                arguments=f'{{"city": "{city}"}}',
            )
            for city in ("Rome", "Oslo")
        ]
        return ModelResponse(output=calls, usage=Usage(), response_id=None)

    def stream_response(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError


@pytest.fixture(scope="module")
def page() -> dict[str, Any]:
    """What the page defines."""
    set_tracing_disabled(True)  # it would send traces to OpenAI
    (block,) = (block for block in blocks_of(PAGE) if block.language == "python")
    names: dict[str, Any] = {"__name__": "page"}
    exec(compile(block.text, str(PAGE), "exec"), names)

    @names["app"].task
    async def answers(ctx: Context) -> str:
        result = await Runner.run(
            PATIENT, "hello", run_config=RunConfig(model_provider=names["DurableModels"]())
        )
        await ctx.sleep("start again", 1)
        return result.final_output

    @names["app"].task
    async def twice(ctx: Context) -> list[str]:
        config = RunConfig(model_provider=names["DurableModels"]())
        results = [await Runner.run(names["reporter"], "weather?", run_config=config) for _ in range(2)]
        await ctx.sleep("start again", 1)
        return [result.final_output for result in results]

    return names | {"answers": answers, "twice": twice}


@pytest.fixture
def flowfabric_app(page: dict[str, Any]) -> App:
    return page["app"]


async def test_nothing_is_asked_twice(page: dict[str, Any], ff, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replayed from its last request on, the agent does only that again."""
    asked.clear()
    monkeypatch.setattr(page["MultiProvider"], "get_model", lambda *_: Script())
    run = await ff.submit(page["report"], prompt="weather?")
    assert await run.result() == "sun in Oslo; sun in Rome"
    assert {step.name for step in await run.steps()} == {"model", "weather Rome", "weather Oslo", "model (2)"}
    await ff.client.run(run.id).replay(from_step="model (2)")
    assert await run.result() == "sun in Oslo; sun in Rome"
    assert asked == {"first": 1, "again": 2}


@pytest.mark.parametrize("call_id", ["call_0", "a\0", "x" * 600], ids=["usual", "NUL", "long"])
async def test_any_id_may_come_in_two_conversations(page, ff, monkeypatch, call_id) -> None:
    asked.clear()
    monkeypatch.setattr(page["MultiProvider"], "get_model", lambda *_: Script(call_id))
    assert await (await ff.submit(page["twice"])).result() == ["sun in Oslo; sun in Rome"] * 2
    assert asked == {"first": 2, "again": 2}


async def test_an_unlisted_item_is_stored_without_a_warning(page, ff, monkeypatch) -> None:
    item = {"id": "s", "type": "web_search_call", "status": "completed", "action": {"type": "new"}}
    serve = Mock(return_value=httpx2.Response(200, json={"id": "1", "output": [item, *LAST]}))
    http = httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    async with AsyncOpenAI(api_key="none", http_client=http) as client:
        monkeypatch.setattr(page["MultiProvider"], "get_model", lambda *_: OpenAIResponsesModel("m", client))
        assert await (await ff.submit(page["report"], prompt="weather?")).result() == "sun"
    assert serve.call_count == 1


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # the SDK's, when it sends the action back
async def test_the_items_of_an_answer_are_sent_back_as_they_came(page, ff, monkeypatch) -> None:
    items = [
        {"id": "s", "type": "web_search_call", "status": "completed", "action": {"type": "new"}},
        {"id": "r", "type": "reasoning", "summary": []},
        {"type": "function_call", "call_id": "c", "name": "weather", "arguments": '{"city": "Rome"}'},
    ]
    inputs = []

    def serve(request):
        inputs.append(json.loads(request.content)["input"])
        return httpx2.Response(200, json={"id": "1", "output": LAST if inputs[1:] else items})

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    async with AsyncOpenAI(api_key="none", http_client=http) as client:
        monkeypatch.setattr(page["MultiProvider"], "get_model", lambda *_: OpenAIResponsesModel("m", client))
        assert await (await ff.submit(page["report"], prompt="weather?")).result() == "sun"
    assert inputs[1][1:-1] == items


async def test_a_request_is_the_same_as_outside_of_a_task(page, ff, monkeypatch) -> None:
    """With the model's default settings and a key for the prompt cache. Its step names the model."""
    bodies = []

    def serve(request):
        bodies.append(json.loads(request.content))
        return httpx2.Response(200, json={"id": "1", "output": LAST})

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    async with AsyncOpenAI(api_key="none", http_client=http) as client:
        monkeypatch.setattr(
            page["MultiProvider"], "get_model", lambda *_: OpenAIResponsesModel("gpt-5", client)
        )
        monkeypatch.setattr(page["reporter"], "model", "openai/gpt-5")
        await Runner.run(page["reporter"], "weather?")
        run = await ff.submit(page["report"], prompt="weather?")
        await run.result()
    outside, inside = bodies
    assert inside.keys() == outside.keys() >= {"reasoning", "prompt_cache_key"}
    assert [step.value["model"] for step in await run.steps()] == ["gpt-5"]


@pytest.mark.parametrize("failure", [httpx2.Response(429, json={}), httpx2.ReadTimeout("late")])
async def test_the_sdk_retries_alike_after_a_wait(page, ff, monkeypatch, failure) -> None:
    serve = Mock(side_effect=[failure, httpx2.Response(200, json={"id": "1", "output": LAST})])
    http = httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    async with AsyncOpenAI(api_key="none", http_client=http, max_retries=0) as client:
        monkeypatch.setattr(page["MultiProvider"], "get_model", lambda *_: OpenAIResponsesModel("m", client))
        assert await (await ff.submit(page["answers"])).result() == "sun"
    assert serve.call_count == 2
