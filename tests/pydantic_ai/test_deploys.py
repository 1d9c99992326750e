"""A deploy in the middle of an agent's run repeats no request and no tool."""

from __future__ import annotations

from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import Context
from flowfabric.pydantic_ai import FlowFabricDurability
from tests.worker.test_handover import deploy, paid, pay


async def answer(messages, _) -> ModelResponse:
    turn = await pay(len(messages) // 2 * 3)
    calls = [ToolCallPart("pay", {"number": turn + each, "seconds": 2 * each}) for each in (1, 2)]
    return ModelResponse(parts=calls if turn < 21 else [TextPart("done")])


def test_an_agent_with_tools_side_by_side() -> None:
    agent = Agent(FunctionModel(answer), name="buyer", tools=[pay], capabilities=[FlowFabricDurability()])

    async def buy(ctx: Context) -> str:
        return (await agent.run("buy")).output

    assert deploy(buy)[:2] == ("done", 2) and sorted(paid.elements()) == [*range(22)]
