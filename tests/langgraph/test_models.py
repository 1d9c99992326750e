"""Pydantic models, and so messages, come back with all that is in them."""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from typing import Annotated, Any

import pytest
from langchain_core.documents import Document
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.types import Command, Send
from openai.types.chat import ChatCompletionMessage
from pydantic import BaseModel, Field, PlainSerializer, PlainValidator

from flowfabric import App, Context
from flowfabric.langgraph import once

app = App("models")


class Line(BaseModel):
    """Its field has another name in JSON, and a default."""

    unit_cents: int = Field(0, alias="unitCents")


class Invoice(BaseModel):
    """Its field has another name in JSON, and no default."""

    all_lines: list[Line] = Field(alias="allLines")


@dataclass(frozen=True)
class Share:
    """LangGraph's serializer refuses its field."""

    part: Fraction


class Heir(BaseModel):
    """Writes its field as text."""

    share: Annotated[
        Share, PlainSerializer(lambda it: str(it.part)), PlainValidator(lambda it: Share(Fraction(it)))
    ]


LINE, PAGE = Line(unitCents=5), Document("sun")
FOUND = ToolMessage("found", tool_call_id="1", artifact=[PAGE])
VALUES = {
    "artifact": {"messages": [FOUND]},
    "artifact and state": {"messages": [FOUND], "pages": [PAGE]},
    "command": Command(update={"messages": [FOUND]}, goto=[Send("read", FOUND)]),
    "parsed": {"messages": [AIMessage("", additional_kwargs={"parsed": Invoice(allLines=[LINE])})]},
    "alias": {"line": LINE},
    "not validated": {"message": ChatCompletionMessage.construct(role="assistant", content=["sun"])},
    "own form": {"heir": Heir(share="1/3")},
}


@app.task
async def returns(ctx: Context, name: str) -> str:
    async def node(_: Any) -> Any:
        return VALUES[name]

    found = await once(node)({})
    await ctx.sleep("start again", 1)
    return repr(found)


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.mark.parametrize("name", VALUES)
def test_a_model_comes_back_as_it_was(ff: Any, name: str) -> None:
    assert ff.submit(returns, name=name).result() == repr(VALUES[name])
