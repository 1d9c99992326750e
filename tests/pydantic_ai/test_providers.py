"""Agents with a real provider's client: budgets count their requests, and errors are the same at each start."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

import httpx2
import pytest
from openai import AsyncOpenAI
from pydantic_ai import Agent, ModelAPIError
from pydantic_ai.capabilities import RetryOnModelErrors
from pydantic_ai.exceptions import FallbackExceptionGroup
from pydantic_ai.messages import ModelResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAICompaction, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider
from structlog.testing import capture_logs

from flowfabric import App, Context, StepFailed
from flowfabric.pydantic_ai import FlowFabricDurability, units

app = App("costs")
ends: list[str] = []
"""How the provider's next answers end."""
ONE = {"calls": 1, "tokens": 1_100, "micro_dollars": 3_500}
TWO = {name: 2 * amount for name, amount in ONE.items()}


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def serve(request: httpx2.Request) -> httpx2.Response:
    end = ends.pop(0)
    if "responses" in request.url.path:
        return httpx2.Response(200, json=job(end))
    usage = {"prompt_tokens": 1_000, "completion_tokens": 100, "total_tokens": 1_100}
    answer = {
        "id": "a",
        "created": 1,
        "model": "home-made" if end == "unpriced" else "gpt-4o",
        "usage": usage,
    }
    message = {"role": "assistant", "content": end}

    async def chunks():
        chunk = answer | {"object": "chat.completion.chunk", "choices": [{"index": 0, "delta": message}]}
        yield f"data: {json.dumps(chunk)}\n\n".encode()
        if end == "hangs":
            await asyncio.Event().wait()
        if end == "drops":
            raise httpx2.RemoteProtocolError("the peer has closed the connection")
        yield b'data: {"error": {"type": "server_error"}}\n\n' if end == "breaks" else b"data: [DONE]\n\n"

    if end == "away":
        raise httpx2.ConnectError("refused")
    if end == "refused":
        return httpx2.Response(429, json={})
    if json.loads(request.content).get("stream"):
        return httpx2.Response(200, content=chunks(), headers={"content-type": "text/event-stream"})
    if end == "hangs":
        await asyncio.Event().wait()
    choice = {"index": 0, "message": message, "finish_reason": "stop"}
    return httpx2.Response(200, json=answer | {"object": "chat.completion", "choices": [choice]})


def job(end: str) -> dict:
    """Return an answer of the Responses API. Each has the total usage of its job."""
    text = {"type": "output_text", "text": end, "annotations": []}
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": [text]}
    output = {"type": "compaction", "id": "c", "encrypted_content": "x"} if end == "compacts" else message
    usage = {"input_tokens": 1_000, "output_tokens": 0 if end == "works" else 100}
    state = {"status": "in_progress" if end == "works" else "completed", "background": end == "works"}
    return state | {"id": "job", "created_at": 1, "model": "gpt-4o", "output": [output], "usage": usage}


def is_poor(response: ModelResponse) -> bool:
    return response.text == "poor"


http = httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
provider = OpenAIProvider(openai_client=AsyncOpenAI(api_key="none", http_client=http, max_retries=0))
chat, jobs = OpenAIChatModel("gpt-4o", provider=provider), OpenAIResponsesModel("gpt-4o", provider=provider)
AGENTS = {
    name: Agent(model, name=name, capabilities=[FlowFabricDurability(stream="stream" in name), *more])
    for name, model, *more in (
        ("plain", chat),
        ("streams", chat),
        ("falls back", FallbackModel(chat, chat, fallback_on=[is_poor, ModelAPIError])),
        ("retries", chat, RetryOnModelErrors(retry_on=is_poor, initial_delay=0)),
        ("retries streams", chat, RetryOnModelErrors(max_attempts=2, initial_delay=0)),
        ("polls", jobs),
        ("compacts", jobs, OpenAICompaction(message_count_threshold=1)),
    )
}


@app.task(budget="model")
async def ask(ctx: Context, agent: str, *, is_in_step: bool) -> None:
    async def run() -> None:
        history = (await AGENTS["polls"].run("hello")).all_messages() if agent == "compacts" else None
        await AGENTS[agent].run("weather?", message_history=history)

    with suppress(TimeoutError, StepFailed if is_in_step else (ModelAPIError, FallbackExceptionGroup)):
        async with asyncio.timeout(60):
            await (ctx.step("ask", run) if is_in_step else run())


async def use(ff, agent: str, answers: str, *, is_in_step: bool = False):
    ends[:] = answers.split()
    await ff.client.budgets.set("model", dict.fromkeys(ONE, 10**6))
    run = await ff.submit(ask, agent=agent, is_in_step=is_in_step)
    await ff.advance(minutes=2)
    await run.result()
    assert not ends
    return run, {name: n for name, n in (await ff.client.budgets.describe("model")).used.items() if n}


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize(
    ("agent", "answers", "expected"),
    [
        ("plain", "hangs", {"calls": 1}),
        ("plain", "refused", {}),
        ("streams", "ends", ONE),
        ("falls back", "poor ends", TWO),
        ("falls back", "poor poor", TWO),
        ("retries", "poor ends", TWO),
        ("polls", "works works ends", ONE),
    ],
)
async def test_usage(ff, agent: str, answers: str, expected: dict[str, int], *, is_in_step: bool) -> None:
    assert (await use(ff, agent, answers, is_in_step=is_in_step))[1] == expected


@pytest.mark.parametrize(
    ("agent", "answers"), [("streams", "hangs"), ("streams", "breaks"), ("compacts", "ends compacts ends")]
)
async def test_usage_that_only_steps_of_its_own_show(ff, agent: str, answers: str) -> None:
    _, used = await use(ff, agent, answers)
    assert used == {name: len(answers.split()) * amount for name, amount in ONE.items()}


async def test_the_step_has_the_price(ff) -> None:
    run, used = await use(ff, "plain", "ends")
    assert (used, [step.value["cost_usd"] for step in await run.steps()]) == (ONE, [0.0035])


async def test_a_model_without_a_price_gets_a_warning(ff) -> None:
    with capture_logs() as lines:
        _, used = await use(ff, "plain", "unpriced")
    assert used == {"calls": 1, "tokens": 1_100}
    assert [each["model"] for each in lines if each["event"] == "model_without_price"] == ["home-made"]


@app.task
async def catches(ctx: Context, agent: str) -> list[str]:
    try:
        found = [(await AGENTS[agent].run("weather?")).output]
    except* ModelAPIError as group:
        found = [type(each).__name__ for each in group.exceptions]
    assert found == await ctx.step("first", found.copy)
    await ctx.sleep("a while", "1h")
    return found


@pytest.mark.parametrize(
    ("agent", "answers", "expected"),
    [
        ("falls back", "refused away", ["ModelRateLimitError", "ModelConnectionError"]),
        ("retries streams", "drops ends", ["ends"]),
        ("retries streams", "breaks drops", ["ModelConnectionError"]),
    ],
)
async def test_errors_are_the_same_after_a_wait(ff, agent: str, answers: str, expected: list[str]) -> None:
    ends[:] = answers.split()
    assert (await (await ff.submit(catches, agent=agent)).result(), ends) == (expected, [])


@app.task
async def compacts(ctx: Context) -> None:
    await ask(ctx, "compacts", is_in_step=False)
    await ctx.wait_for_signal("go")


async def test_a_compaction_outlasts_an_upgrade_of_the_library(ff, monkeypatch) -> None:
    """Its arguments had another form in 2.85 than in 2.86."""
    ends[:] = ["ends", "compacts", "ends", "compacts"]
    run = await ff.submit(compacts)
    monkeypatch.setattr(units, "_digest", lambda _: "0" * 12)
    await run.signal("go")
    await run.result()
    assert ends == ["compacts"] and not await run.log()
