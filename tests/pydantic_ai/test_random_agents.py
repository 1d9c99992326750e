"""Random agents with approvals, budgets, failures and inner agents say the same, and pay for each answer once."""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter

import pytest
from pydantic_ai import Agent, ModelRetry, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import App, Context, current_context
from flowfabric.contract.suspension import WaitpointList
from flowfabric.pydantic_ai import FlowFabricDurability

SEEDS = int(os.environ.get("FLOWFABRIC_GRAPH_SEEDS", "4"))
app = App("agents")
paid: Counter[str] = Counter()
failed: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    failed.clear()
    return app


def pay(text: str) -> str:
    if current_context() and text not in failed and random.Random(text).random() < 0.15:
        failed.add(text)
        raise ConnectionError
    paid[text] += 1
    return text


async def plain(text: str) -> str:
    """In a thread it could be cut off after paying: the error of one tool cancels the others."""
    return pay(text)


async def slow(text: str) -> str:
    await asyncio.sleep(len(text) % 3 if current_context() else 0)  # sleeps: by virtual time
    return pay(text)


async def refuse(text: str) -> str:
    raise ModelRetry(pay(text))


async def answer(messages, _) -> ModelResponse:
    place = await slow(f"{messages[0].parts[0].content}/{len(messages)}")
    chance = random.Random(f"tools of {place}")
    if len(messages) > 3 or chance.random() < 0.2:
        heard = sorted(part.content for each in messages[2::2] for part in each.parts)
        return ModelResponse(parts=[TextPart(f"{place} {heard}")])
    names = chance.choices(["plain", "slow", "refuse", "risky", *["inner"] * (place.count("/") == 1)], k=2)
    return ModelResponse(
        parts=[ToolCallPart(name, {"text": f"{place}.{at}"}) for at, name in enumerate(names)]
    )


def agent_of(*, asks: bool) -> Agent:
    async def inner(text: str) -> str:
        return (await agent.run(text)).output

    tools = [
        plain,
        slow,
        refuse,
        Tool(slow, name="risky", requires_approval=asks),
        Tool(inner, durable=False),
    ]
    agent = Agent(
        FunctionModel(answer), name="agent", tools=tools, retries=9, capabilities=[FlowFabricDurability()]
    )
    return agent


async def converse(agent: Agent, seed: int) -> list[list[str]]:
    async def branch(name: str) -> list[str]:
        return [(await agent.run(f"{seed}{name}{turn}")).output for turn in range(2)]

    return await asyncio.gather(*map(branch, "ab"[: 1 + seed % 2]))


careful = agent_of(asks=True)


@app.task(retries=100, backoff="1s")
async def talks(ctx: Context, seed: int) -> list[list[str]]:
    found = await converse(careful, seed)
    await ctx.sleep("rest", 1)
    return found


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(("calls", "on_hard_limit"), [(1_000, "wait"), (1, "ask")])
async def test_agents_end_alike(ff, seed, calls, on_hard_limit) -> None:
    expected = await converse(agent_of(asks=False), seed)
    run = await ff.submit(talks.using(budget="model"), seed=seed)
    while await run.state not in ("completed", "failed"):
        await ff.client.budgets.set("model", {"calls": (calls := calls + 1)}, on_hard_limit=on_hard_limit)
        await ff.advance(seconds=60)
        page = await ff.backend.suspension.list_waitpoints(WaitpointList(execution_id=run.id))
        for key in sorted(page.awaited or ())[-1:]:
            await run.approve(key, by="ada")
    assert await run.result() == expected
    assert all("ConnectionError" in each.failure.message for each in await run.attempts() if each.failure)
    assert not {name for name, times in paid.items() if times != 2}
    assert not await run.log()
