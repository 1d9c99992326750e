"""A client takes and returns pydantic models wherever a task does."""

import pytest
from pydantic import BaseModel, Field, SecretStr

from flowfabric import App, Context
from flowfabric.contract.errors import Misuse

app = App("models")


class Order(BaseModel):
    cents: int = Field(serialization_alias="amount")


class Login(BaseModel):
    password: SecretStr


@pytest.fixture
def flowfabric_app():
    return app


@app.task
async def amend(ctx: Context, order: Order) -> list[object]:
    await ctx.stream(order)
    return [order, (await ctx.wait_for_signal("amended")).value]


async def test_arguments_by_name_signals_frames_and_results(ff):
    run = await ff.client.submit("amend", order=Order(cents=1))
    await ff.advance(seconds=1)
    await run.signal("amended", Order(cents=2))
    await ff.advance(seconds=1)
    assert await run.result(type=list[Order]) == [Order(cents=1), Order(cents=2)]
    assert [frame.value async for frame in run.stream(type=Order)] == [Order(cents=1)]
    with pytest.raises(Misuse, match="password: Field required"):
        await run.result(type=list[Login])


async def test_a_secret_is_not_sent_as_its_mask(ff):
    run = await ff.client.submit("amend", order=Order(cents=1))
    with pytest.raises(Misuse, match="password"):
        await run.signal("amended", Login(password="open"))
    with pytest.raises(Misuse, match="password"):
        await ff.client.submit("amend", order=Login(password="open"))
