"""The fixture `ff` runs every task of the app, however it is routed, and takes stand-ins of every shape."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, contextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from flowfabric import App, Context, SyncContext
from flowfabric.contract.errors import Misuse
from flowfabric.testing import Lab, StillWaiting

app = App("routed")


@pytest.fixture
def flowfabric_app() -> App:
    return app


class Book(list[str]):
    """A resource."""


@app.resource
async def book() -> AsyncIterator[Book]:
    yield Book(["real"])


@app.task
async def note(ctx: Context, text: str = "note") -> list[str]:
    await ctx.step("write[1]", ctx.resource(Book).append, text)
    return list(ctx.resource(Book))


@app.task(requires={"gpu"}, queue="training")
async def train(ctx: Context) -> list[str]:
    return await ctx.call(note.using(queue="inner"))


@app.task
def plain(ctx: SyncContext, n: int = 1) -> int:
    return ctx.step("count", int, n)


@app.task
async def awaiting(ctx: Context, n: int = 1) -> int:
    return await ctx.step("count", int, n)


@app.task
async def calls(ctx: Context, name: str) -> int:
    return await ctx.call(name, n=1)


@pytest.mark.parametrize("task", [note, train])
@pytest.mark.parametrize("options", [{}, {"queue": "other"}, {"namespace": "acme"}])
@pytest.mark.parametrize("crashes", [False, True])
def test_every_route_has_a_worker(ff, task, options, crashes) -> None:
    """Also after a crash. The resource ends with the workers, and is made anew."""
    if crashes:
        ff.crash_at("write[1]")
    run = ff.submit(task.using(**options))
    assert run.state == "completed"
    assert run.result() == ["real", "note"]


def test_all_workers_share_a_resource(ff) -> None:
    ff.replace(Book, Book)
    ff.submit(note, text="first")
    assert ff.submit(note.using(queue="other"), text="second").result() == ["first", "second"]


def test_a_resource_that_is_made_is_not_replaced(ff) -> None:
    ff.submit(note)
    with pytest.raises(Misuse, match="before the first submit"):
        ff.replace(Book, Book)


def yields():
    yield Book(["fake"])


async def yields_later():
    yield Book(["fake"])


@pytest.mark.parametrize(
    "by",
    [
        yields,
        yields_later,
        contextmanager(yields),
        asynccontextmanager(yields_later),
        Mock(side_effect=lambda: Book(["fake"])),
        AsyncMock(side_effect=lambda: Book(["fake"])),
    ],
)
def test_a_stand_in_returns_or_yields_a_resource(ff, by) -> None:
    ff.replace(Book, by)
    assert ff.submit(note).result() == ["fake", "note"]


async def seven_later(n):
    await asyncio.sleep(0)
    return 7 * n


@pytest.mark.parametrize("by", [lambda n: 7 * n, seven_later])
@pytest.mark.parametrize(
    ("called", "replaced"),
    [
        ("plain", "plain"),
        ("plain", "count"),
        ("awaiting", "awaiting"),
        ("awaiting", "count"),
        ("stranger", "stranger"),
        ("stranger", "str*"),
    ],
)
def test_plain_and_async_stand_ins_fit_everywhere(ff, called, replaced, by) -> None:
    ff.replace(replaced, by)
    assert ff.submit(calls, name=called).result() == 7


def test_a_task_of_another_app_waits_until_it_is_replaced(ff) -> None:
    run = ff.submit(calls, name="stranger")
    with pytest.raises(StillWaiting, match="stranger"):
        run.result()
    ff.replace("stranger", lambda n: 7)
    assert run.result() == 7


def test_a_crash_needs_the_name_of_a_step(ff) -> None:
    with pytest.raises(Misuse, match="name of a step"):
        ff.crash_at(note)


@app.task(max_concurrency=1)
async def alone(ctx: Context, pause_s: int) -> None:
    ctx.resource(Book).append("in")
    await asyncio.sleep(pause_s)  # sleeps: by the clock of the test
    ctx.resource(Book).append("out")


@app.task
async def spreads(ctx: Context, pause_s: int) -> list[str]:
    await asyncio.gather(*(ctx.call(alone, pause_s=pause_s) for _ in range(5)), ctx.call(awaiting))
    return list(ctx.resource(Book))


@pytest.mark.parametrize("pause_s", [0, 10])
def test_a_task_with_max_concurrency(ff, pause_s) -> None:
    """The end of an attempt cancels the claim that is under way, and never the test."""
    began = ff.now()
    assert ff.submit(spreads, pause_s=pause_s).result() == ["real", *["in", "out"] * 5]
    assert ff.now() - began == pytest.approx(5 * pause_s, abs=1)


def test_an_app_is_needed() -> None:
    with pytest.raises(Misuse, match="returns an App, not list"):
        Lab([note], is_awaited=False)


def test_another_event_loop_is_refused() -> None:
    """Async fixtures run in one."""
    with closing(Lab(app, is_awaited=True)) as ff:
        for call in (ff.submit(note), ff.advance(days=1)):
            with pytest.raises(Misuse, match="async fixture"):
                asyncio.run(call)


@pytest.mark.parametrize("queues", [["default"] * 3, ["default", "mail", "video"]])
async def test_calls_side_by_side(ff, queues) -> None:
    """Each queue gets one worker, so `max_concurrency` holds."""
    runs = await asyncio.gather(*(ff.submit(alone.using(queue=each), pause_s=10) for each in queues))
    began = ff.now()
    await asyncio.gather(*(run.result() for run in runs))
    assert ff.now() - began == pytest.approx(30 / len(set(queues)), abs=1)
