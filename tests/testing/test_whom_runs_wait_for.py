"""`run.result()` of the fixture lets time go on unless the run, or what it waits for, waits for the test."""

from __future__ import annotations

import asyncio
import re
from functools import reduce

import pytest

from flowfabric import App, Context
from flowfabric.contract.errors import Misuse
from flowfabric.testing import Lab, LabRun, StillWaiting

app = App("shop")


@app.task
async def survey(ctx: Context) -> str:
    return (await ctx.wait_for_signal("answer")).value


@app.task(retries=1, backoff="1h")
async def order(ctx: Context, pause: str) -> str:
    await ctx.submit(survey)
    if pause == "retry" and not ctx.retry_count:
        raise ConnectionError("the carrier does not answer")
    if pause == "sleep":
        await ctx.sleep("cooling off", "1h")
    if pause == "timer":
        await asyncio.sleep(3_600)  # sleeps: by virtual time
    if pause == "call":
        await ctx.call(app.tasks["pack"])
    return "sent"


@app.task
async def pack(ctx: Context) -> None:
    await ctx.sleep("dry", "1h")


@app.task
async def ask(ctx: Context, *, way: str) -> object:
    return await (ctx.map(survey_of, [1, 2]) if way == "map" else ctx.call(survey))


@app.task
async def survey_of(ctx: Context, customer: int) -> str:
    return (await ctx.wait_for_signal(f"answer of {customer}")).value


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.mark.parametrize("pause", ["retry", "sleep", "timer", "call"])
def test_a_submitted_task_holds_nobody_up(ff: Lab, pause: str) -> None:
    """It may ask somebody for ever: the run that has started it goes on."""
    began = ff.now()
    assert ff.submit(order, pause=pause).result() == "sent"
    assert ff.now() - began == pytest.approx(3_600, rel=0.3)


@pytest.mark.parametrize("way", ["call", "map", "workflow"])
def test_a_called_task_that_asks_does(ff: Lab, way: str) -> None:
    """The message names what waits, however deep it is."""
    run = ff.submit(app.workflow("surveys").add(survey)) if way == "workflow" else ff.submit(ask, way=way)
    with pytest.raises(StillWaiting, match=r"survey.* waits for 'answer"):
        run.result()


@pytest.mark.parametrize("way", ["call", "map", "workflow"])
def test_the_message_leads_to_the_part_that_asks(ff: Lab, way: str) -> None:
    run = ff.submit(app.workflow("surveys").add(survey)) if way == "workflow" else ff.submit(ask, way=way)
    for _ in range(2 if way == "map" else 1):
        with pytest.raises(StillWaiting) as raised:
            run.result()
        key, *names = re.findall("'([^']+)'", str(raised.value))
        part = reduce(LabRun.part, names, run)
        assert part.signal(key, "fine")
        assert part.result() == "fine"
    assert run.result() == (["fine", "fine"] if way == "map" else "fine")


def test_an_unknown_part(ff: Lab) -> None:
    with pytest.raises(Misuse, match="no part 'surveys'; it has: 'survey'"):
        ff.submit(ask, way="call").part("surveys")
