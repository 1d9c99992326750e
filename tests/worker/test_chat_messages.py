"""Messages in the types of a language model's client. Their content is `str | Iterable[Part]`."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date

import pytest
from openai.types.chat import ChatCompletionMessageParam
from pydantic import BaseModel, Field, RootModel

from flowfabric import App, Context
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload

app = App("chat_messages")
Messages = list[ChatCompletionMessageParam]
CALL = {"id": "1", "type": "function", "function": {"name": "weather", "arguments": "{}"}}
TEXTS = [{"role": "user", "content": "sun?"}, {"role": "tool", "tool_call_id": "1", "content": ""}]
ALL = [
    *TEXTS,
    {"role": "user", "content": [{"type": "text", "text": "and here?"}]},
    {"role": "assistant", "content": None, "tool_calls": [CALL]},
]


class Request(BaseModel):
    messages: Messages = Field(alias="chatMessages")


class History(RootModel[Messages]): ...


@dataclass
class Chat:
    messages: Messages


class Days(BaseModel):
    days: Iterable[date]


def signature_of(annotation):
    def take(value): ...

    take.__annotations__["value"] = annotation
    return App("chats").task(take).signature


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Messages, ALL),
        (dict[int, tuple[int, Messages]], {1: (2, ALL)}),
        (Chat, Chat(ALL)),
        (Request, Request(chatMessages=TEXTS)),
        (Days | Request, Request(chatMessages=TEXTS)),
        (History, History(TEXTS)),
    ],
)
def test_messages_arrive_equal(annotation, value) -> None:
    signature = signature_of(annotation)
    assert signature.decode(signature.encode_arguments({"value": value}))["value"] == value


def test_items_are_validated_and_can_be_read_again() -> None:
    signature = signature_of(Days)
    assert signature.decode(Payload(b'{"value": {"days": ["2027-01-01"]}}'))["value"].days == [
        date(2027, 1, 1)
    ]
    with pytest.raises(ValueError, match="valid date"):
        signature.decode(Payload(b'{"value": {"days": ["never"]}}'))


def test_an_iterator_is_refused() -> None:
    with pytest.raises(Misuse, match=r"`value\.days` is an iterator"):
        signature_of(Days).encode_arguments({"value": Days(days=[date(2027, 1, 1)])})


def test_an_undeclared_key_is_warned_of(caplog) -> None:
    signature_of(Messages).encode_arguments(
        {"value": [{"role": "assistant", "content": "a", "reasoning": "b"}]}
    )
    assert "`value[0]['reasoning']` would be missing" in caplog.text


@app.task
async def converse(ctx: Context, messages: Messages) -> Messages:
    async def load() -> Messages:
        return ALL

    earlier = await ctx.step("load", load)
    await ctx.sleep("start again", 1)
    return earlier + messages


@pytest.fixture
def flowfabric_app() -> App:
    return app


def test_arguments_steps_and_results(ff, caplog) -> None:
    assert ff.submit(converse, messages=ALL).result() == ALL + ALL
    assert not caplog.text
