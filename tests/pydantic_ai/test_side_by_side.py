"""One agent runs in several branches, which get to it in another order after a wait."""

from __future__ import annotations

import asyncio

import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import App, Context
from flowfabric.pydantic_ai import FlowFabricDurability

app = App("copies")
paid: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


async def answer(messages, info) -> ModelResponse:
    paid.append(topic := info.instructions or messages[0].parts[0].content)
    return ModelResponse(parts=[TextPart(f"on {topic}")])


writer = Agent(FunctionModel(answer), name="writer", capabilities=[FlowFabricDurability()])


@writer.instructions
async def instruct(run) -> str:
    return (run.deps or {}).get("topic", "")


WAYS = {
    "prompt": lambda topic, _: writer.run(topic),
    "history": lambda topic, _: writer.run("go on", message_history=[ModelRequest.user_text_prompt(topic)]),
    "deps": lambda topic, _: writer.run("write", deps={"topic": topic, "client": object()}),
    "prompt, with changing deps": lambda topic, start: writer.run(topic, deps={"start": start}),
}


@app.task
async def writes(ctx: Context, way: str, topics: str) -> dict[str, str]:
    order = topics[::-1] if ctx.is_resumed else topics
    found = await asyncio.gather(*(WAYS[way](topic, ctx.fencing_token) for topic in order))
    await ctx.sleep("rest", 1)
    return {topic: each.output for topic, each in zip(order, found, strict=True)}


@pytest.mark.parametrize("topics", ["abc", "aab"])
@pytest.mark.parametrize("way", WAYS)
async def test_each_run_gets_its_own_answers(ff, way, topics) -> None:
    run = await ff.submit(writes, way=way, topics=topics)
    assert await run.result() == {topic: f"on {topic}" for topic in topics}
    assert sorted(paid) == [*topics]
    assert not await run.log()


@app.task(retries=1)
async def fails_beside(ctx: Context) -> str:
    async def check() -> None:
        await asyncio.sleep(1)  # sleeps: by virtual time
        if not ctx.attempt:
            raise ConnectionError

    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("check", check))
        found = group.create_task(writer.run("a"))
    return found.result().output


async def test_a_cancel_during_the_report_of_an_answer_keeps_it(ff, monkeypatch) -> None:
    spend = ff.backend.budget.spend

    async def spend_slowly(command):
        await asyncio.sleep(2)  # sleeps: by virtual time
        return await spend(command)

    monkeypatch.setattr(ff.backend.budget, "spend", spend_slowly)
    await ff.client.budgets.set("model", {"calls": 9})
    assert await (await ff.submit(fails_beside.using(budget="model"))).result() == "on a"
    assert paid == ["a"]


async def propose(messages, _) -> ModelResponse:
    last = messages[-1].parts[0].content
    return ModelResponse(parts=[ToolCallPart("pay", {"to": last}) if len(messages) == 1 else TextPart(last)])


cashier = Agent(FunctionModel(propose), name="cashier", capabilities=[FlowFabricDurability()])

sent: list[tuple[str, str]] = []


async def send(_, requests, token: str) -> None:
    sent.append((token, requests.approvals[0].tool_call_id))


clerk = Agent(
    FunctionModel(propose),
    name="clerk",
    capabilities=[HandleDeferredToolCalls(send, id="ask"), FlowFabricDurability()],
)


@clerk.tool_plain(requires_approval=True)
@cashier.tool_plain(requires_approval=True)
async def pay(to: str) -> str:
    paid.append(to)
    return "paid"


@app.task
async def pays(ctx: Context, turns_at: int, by_token: bool = False) -> None:
    for person in ["bob", "ada"] if ctx.fencing_token >= turns_at else ["ada", "bob"]:
        await (clerk if by_token else cashier).run(person)
    await ctx.sleep("rest", 1)


@pytest.mark.parametrize("turns_at", [3, 4], ids=["while one is open", "after both"])
def test_each_call_gets_its_own_verdict(ff, turns_at) -> None:
    run = ff.submit(pays, turns_at=turns_at)
    run.approve(by="eve")
    run.reject(by="eve")
    run.result()
    assert paid == ["ada"]


async def test_each_run_gets_its_own_answer_from_outside(ff) -> None:
    run = await ff.submit(pays, turns_at=4, by_token=True)
    for verdict in (True, False):
        await ff.advance(seconds=0.5)
        token, call = sent.pop()
        await ff.client.signal(token, {"approvals": {call: verdict}})
    await run.result()
    assert paid == ["ada"]


@app.task(retries=1)
async def apologises(ctx: Context, way: str) -> list[str]:
    found = []
    try:
        await ctx.step("research", lambda: 1 / ctx.retry_count)
        found.append(await WAYS[way]("findings", 0))
    except Exception:
        await WAYS[way]("an apology", 0)
        raise
    finally:
        found.append(await WAYS[way]("the bill", 0))
    await ctx.sleep("rest", 1)
    return [each.output for each in found]


@pytest.mark.parametrize("way", WAYS)
async def test_a_retry_does_not_get_the_answer_of_an_except_block(ff, way) -> None:
    run = await ff.submit(apologises, way)
    assert await run.result() == ["on findings", "on the bill"]
    assert paid == ["an apology", "the bill", "findings"]
    assert not await run.log()
