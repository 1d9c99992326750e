"""Methods of a language model's client as steps. Its answers are pydantic models that it does not validate."""

import json

import httpx2
import pytest
from openai import AsyncOpenAI
from openai.types.chat import ChatCompletion
from pydantic import BaseModel, field_serializer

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


class Weather(BaseModel):
    """What a model is asked for."""

    degrees: int


@app.task
async def parse(ctx: Context) -> object:
    async with AsyncOpenAI(
        api_key="none", http_client=httpx2.AsyncClient(transport=httpx2.MockTransport(serve))
    ) as client:
        found = await ctx.step(
            "ask", client.chat.completions.parse, model="m", messages=[], response_format=Weather
        )
    await ctx.sleep("start again", 1)
    return found.choices[0].message.parsed


class Item(BaseModel):
    """Deletes a field that is None when it is made, as LiteLLM's `Choices` does."""

    status: str | None = None

    def model_post_init(self, _: object) -> None:
        if self.status is None:
            del self.status


class Page(BaseModel):
    """Leaves out what is None, as LiteLLM's `ResponsesAPIResponse` does."""

    item: Item

    @field_serializer("item", mode="wrap")
    def without_nulls(self, item, write) -> object:
        return {name: part for name, part in write(item).items() if part is not None}


class Reasoning(Item):
    """Makes the check for subclasses look at a `Page`."""


@app.task
async def keep(ctx: Context, case: str) -> str:
    item = Item(status="done")
    item.status = None

    async def get_item() -> Item:
        return item

    async def get_page() -> Page:
        return Page.model_construct(item=item)

    async def get_wrong() -> Weather:
        return Weather.model_construct(degrees="warm")

    async def get_half() -> Item:
        return Item.model_construct(status="half \ud83d")

    functions = {"item": get_item, "page": get_page, "wrong": get_wrong, "half": get_half}
    return type(await ctx.step("get", functions[case])).__name__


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


def test_parsed_output_is_stored_without_a_warning(ff) -> None:
    """Warnings are errors here. The asterisks make the check for secrets look at the answer."""
    message = {"role": "assistant", "content": '{"degrees": 20}'}
    answer.update(USUAL, id="*" * 10, choices=[{"index": 0, "finish_reason": "stop", "message": message}])
    assert ff.submit(parse).result() == {"degrees": 20}
    assert len(requests) == 1


@pytest.mark.parametrize("case", ["item", "page"])
def test_a_model_may_drop_fields_that_are_none(ff, case) -> None:
    assert ff.submit(keep, case=case).result() == case.title()


@pytest.mark.parametrize(
    ("case", "error"), [("wrong", "step_decode_error.*degrees"), ("half", "surrogates not allowed$")]
)
def test_a_value_that_does_not_fit_is_named(ff, case, error) -> None:
    with pytest.raises(TaskFailed, match=error):
        ff.submit(keep, case=case).result()
