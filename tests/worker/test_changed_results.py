"""A result that its annotation makes something else is named in the run's log."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from pydantic import BaseModel, Field, PrivateAttr, create_model

from flowfabric import App, Context, SyncContext

app = App("results")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@dataclass
class Message:
    text: str


@dataclass
class Answer(Message):
    tokens: int


class Question(Message): ...


class Paid(BaseModel):
    order: int


class Refunded(BaseModel):
    order: int


class Response(BaseModel):
    session: str = Field("", exclude=True)
    _request: str = PrivateAttr("")


def subclass() -> Message:
    return Answer("hello", 5)


def same_fields() -> Message:
    return Question("hello")


def derived() -> Paid:
    return create_model("Paid", __base__=Paid)(order=1)


def after_excluded() -> tuple[Response, Message]:
    return excluded(), subclass()


def member() -> list[Paid | Refunded]:
    return [Paid(order=1), Refunded(order=2)]


def excluded() -> Response:
    return Response(session="open")


def private() -> Response:
    response = Response()
    response._request = "7"
    return response


def converted() -> list[float]:
    return (1, 2)


def plain():
    return Answer("hello", 5)


WARNINGS = {
    subclass: "`result.tokens` would be missing",
    same_fields: "`result` would lose its class",
    after_excluded: "`result[1].tokens` would be missing",
    member: "`result[1]` would arrive as Paid and not as Refunded",
    **dict.fromkeys((derived, excluded, private, converted, plain)),
}
TASKS = {function: app.task(function) for function in WARNINGS}


@app.task
async def on_loop(ctx: Context, name: str) -> None:
    for number in range(3):
        await ctx.step(str(number), globals()[name])


@app.task
def in_thread(ctx: SyncContext, name: str) -> None:
    for number in range(3):
        ctx.step(str(number), globals()[name])


@pytest.mark.parametrize("function", WARNINGS)
async def test_a_changed_result_gets_one_warning(ff, function, caplog) -> None:
    runs = [await ff.submit(task, name=function.__name__) for task in (on_loop, in_thread)]
    for run in (*runs, await ff.submit(TASKS[function])):
        await run.result()
        found = [WARNINGS[function] in line for line in caplog.messages if run.id in line]
        assert found == [True] * bool(WARNINGS[function])
