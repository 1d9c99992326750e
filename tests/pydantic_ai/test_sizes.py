"""Nothing that is long or odd in a prompt or a tool's call loses the answer of a model."""

import pytest
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

from flowfabric import App, Context, TaskFailed, connect
from flowfabric.pydantic_ai import FlowFabricDurability
from flowfabric.worker import Worker
from tests.payloads.conftest import keys  # noqa: F401 -- a fixture

app = App("sizes")
case = {}


def answer(messages, info) -> ModelResponse:
    case["requests"] += 1
    parts = (
        [case["call"]]
        if len(messages) < 2 * case["turns"]
        else [TextPart(str(messages[-1].parts[0].content))]
    )
    return ModelResponse(parts=parts)


agent = Agent(FunctionModel(answer), name="writer", capabilities=[FlowFabricDurability()])


@agent.tool_plain
def count(text: str) -> int:
    case["calls"] += 1
    return len(text)


@agent.tool_plain(requires_approval=True)
def save(text: str | float) -> None:
    case["calls"] += 1


@app.task
async def write(ctx: Context) -> str:
    result = await agent.run(case["prompt"])
    await ctx.sleep("start again", 1)
    return result.output


@pytest.fixture
def flowfabric_app() -> App:
    case.update(requests=0, calls=0, prompt="go", turns=1)
    return app


@pytest.mark.parametrize(
    ("prompt", "size", "call_id"),
    [
        ("x" * 3_000_000, 1, "a"),
        ("half \ud83d", 1, "a"),
        ("go", 600_000, "a"),
        ("go", 1, "é" * 3_000),
        ("go", 1, "a\0"),
    ],
    ids=["long prompt", "surrogate", "long arguments", "long id", "NUL in id"],
)
def test_each_request_and_call_is_made_once(ff, prompt, size, call_id) -> None:
    case.update(prompt=prompt, call=ToolCallPart("count", {"text": "x" * size}, tool_call_id=call_id))
    assert ff.submit(write).result() == str(size)
    assert (case["requests"], case["calls"]) == (2, 1)


def test_an_id_that_fills_the_name_may_come_again(ff) -> None:
    """The first name stays as it is: runs under way have it."""
    name = "writer: count ".ljust(512, "x")
    case.update(turns=2, call=ToolCallPart("count", {"text": "x"}, tool_call_id=name.split()[-1]))
    run = ff.submit(write)
    assert run.result() == "1"
    assert (case["requests"], case["calls"]) == (3, 2)
    assert name in [step.name for step in run.steps()]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [({"text": "x" * 70_000}, "at most 65536 are shown"), ('{"text": NaN}', "no valid JSON")],
    ids=["long", "NaN"],
)
def test_a_call_that_cannot_be_shown_is_denied(ff, arguments, reason) -> None:
    case.update(call=ToolCallPart("save", arguments))
    assert reason in ff.submit(write).result()
    assert (case["requests"], case["calls"]) == (2, 0)


streaming = Agent(
    TestModel(custom_output_text="read"), name="reader", capabilities=[FlowFabricDurability(stream=True)]
)


@streaming.tool_plain
def fetch() -> str:
    return "x" * case["size"]


@app.task(retries=0)
async def read(ctx: Context) -> str:
    return (await streaming.run("go")).output


@pytest.mark.parametrize(("size", "is_encrypted"), [(70_000, False), (55_000, True)])
async def test_an_event_too_large_for_a_frame_is_left_out(size, is_encrypted, request) -> None:
    """Encryption leaves less room."""
    case.update(size=size)
    if is_encrypted:
        request.getfixturevalue("keys")
    async with connect("sqlite:///:memory:") as client, Worker(client.stores, app):
        run = await client.submit(read)
        assert await run.result() == "read"
        assert sum(["omitted_bytes" in frame.value async for frame in run.stream()]) == 1


async def stream_half(messages, info):
    case["requests"] += 1
    yield "half \ud83d"


halving = Agent(
    FunctionModel(stream_function=stream_half),
    name="halver",
    capabilities=[FlowFabricDurability(stream=True)],
)


@app.task(retries=1)
async def halve(ctx: Context) -> str:
    return (await halving.run("go")).output


def test_an_event_without_a_json_form_is_not_paid_again(ff) -> None:
    with pytest.raises(TaskFailed, match=r"step_encode_error.*surrogates"):
        ff.submit(halve).result()
    assert case["requests"] == 1
