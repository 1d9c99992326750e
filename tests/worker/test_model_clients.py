"""Methods of a language model's client as steps. Its answers are pydantic models that it does not validate."""

import json

import httpx2
import pytest
from openai import AsyncOpenAI
from openai.types.chat import ChatCompletion

from flowfabric import App, Context, TaskFailed

app = App("model_clients")
USUAL = {"id": "1", "object": "chat.completion", "created": 1, "model": "m"}
answer, requests = {}, []


def serve(request: httpx2.Request) -> httpx2.Response:
    requests.append(request)
    return httpx2.Response(200, json=answer)


@app.task
async def ask(ctx: Context, has_changed: bool = False) -> ChatCompletion:
    async with AsyncOpenAI(
        api_key="none", http_client=httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    ) as client:
        if has_changed and not ctx.is_resumed:
            await ctx.step("ask", lambda: {"text": "of an earlier version"})
            await ctx.sleep("deploy", 1)
        found = await ctx.step("ask", client.chat.completions.create, model="m", messages=[])
    await ctx.sleep("start again", 1)
    return found


@app.task
async def converse(ctx: Context) -> None:
    async with AsyncOpenAI(
        api_key="none", http_client=httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    ) as client:
        found = await ctx.step("ask", client.chat.completions.create, model="m", messages=[])
        await ctx.sleep("start again", 1)
        await client.chat.completions.create(model="m", messages=[found.choices[0].message])


@pytest.fixture
def flowfabric_app() -> App:
    requests.clear()
    return app


@pytest.mark.parametrize(("reason", "tier"), [("stop", "default"), ("eos", "on_demand"), (None, None)])
def test_an_answer_comes_back_as_the_client_built_it(ff, reason, tier, caplog) -> None:
    choice = {"index": 0, "finish_reason": reason, "message": {"role": "assistant", "content": "sun"}}
    answer.update(USUAL, choices=[choice], service_tier=tier)
    (found,) = ff.submit(ask).result().choices
    assert (found.message.content, found.finish_reason) == ("sun", reason)
    assert len(requests) == 1 and not caplog.text


def test_the_result_of_another_function_is_no_answer(ff) -> None:
    with pytest.raises(TaskFailed, match="step_decode_error"):
        ff.submit(ask, has_changed=True).result()


@pytest.mark.parametrize("reason", ["stop", "eos"])
def test_an_answer_is_sent_back_as_it_came(ff, reason) -> None:
    message = {"role": "assistant", "content": "sun", "refusal": None}
    answer.update(USUAL, choices=[{"index": 0, "finish_reason": reason, "message": message}])
    ff.submit(converse).result()
    assert json.loads(requests[-1].content)["messages"] == [message]
