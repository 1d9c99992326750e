"""A run is followed with everything that it has called."""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest

from flowfabric import App, Client, Context, connect
from flowfabric.client import family
from flowfabric.client.http import HttpStores
from flowfabric.client.run import Run, RunFrame
from flowfabric.contract.errors import InvalidOffset
from flowfabric.server.run import running
from flowfabric.worker import Worker
from tests.worker.rig import opened, until

app = App("shop")
seen: set[str] = set()


@app.task
async def fetch(ctx: Context, page: int) -> int:
    ctx.log.info(f"page {page}")
    await ctx.stream(f"fetch {page}")
    await until(lambda: f"fetch {page}" in seen)  # so a reader gets it live
    return page


@app.task(retries=1, backoff="1ms")
async def order(ctx: Context) -> int:
    await ctx.stream("order")
    if ctx.attempt == 0:
        raise ConnectionError("the shop is closed")
    return sum(await ctx.map(fetch, [1, 2]))


@app.task
async def day(ctx: Context) -> int:
    await ctx.stream("morning")
    await ctx.submit(survey)
    found = await ctx.call(order)
    await ctx.stream("evening")
    return found


@app.task
async def survey(ctx: Context) -> None:
    await ctx.stream("how was it?")
    await ctx.wait_for_signal("answer")


WRITTEN = [
    ("", "morning"),
    ("order", "order"),
    ("order", "order"),
    ("order / fetch[0]", "fetch 1"),
    ("order / fetch[1]", "fetch 2"),
    ("survey", "how was it?"),
    ("", "evening"),
]


@pytest.fixture(params=["embedded", "http"])
async def client(request: pytest.FixtureRequest) -> AsyncGenerator[Client]:
    """A client of a store at which a worker works; the client may be embedded or use a server."""
    seen.clear()
    async with opened() as (rig, backend), Worker(rig.stores, app):
        if request.param == "embedded":
            yield Client(rig.stores)
            return
        async with running(backend, engine=False) as url, connect(url) as found:
            assert isinstance(found.stores, HttpStores)
            yield found


async def read(run: Run[int], start: str | None = None) -> list[RunFrame]:
    """Read all that is written until the run ends."""
    frames: list[RunFrame] = []
    async for frame in run.stream(called=True, start=start):
        frames.append(frame)
        seen.add(frame.value)
    return frames


def named(frames: list[RunFrame]) -> list[tuple[str, str]]:
    return [(frame.task, frame.value) for frame in frames]


@pytest.mark.parametrize("several", [family.SEVERAL, 1], ids=["few", "many"])
async def test_what_everybody_writes_comes_live(
    client: Client, monkeypatch: pytest.MonkeyPatch, several: int
) -> None:
    """With names; what goes on by itself does not keep the end away, and any cursor goes on with the rest."""
    monkeypatch.setattr(family, "SEVERAL", several)
    run = await client.submit(day)
    frames = await read(run)
    assert sorted(named(frames)) == sorted(WRITTEN)
    assert named(frames)[0] == WRITTEN[0] and named(frames)[-1] == WRITTEN[-1]
    again = await read(run)
    assert [frame.at_ms for frame in again] == sorted(frame.at_ms for frame in frames)
    for number, frame in enumerate(frames):
        assert sorted(named(await read(run, frame.cursor))) == sorted(named(frames[number + 1 :]))
    for cursor in ("1~nonsense", "9" * 5_000 + frames[0].cursor):
        with pytest.raises(InvalidOffset):
            await read(run, cursor)


async def test_the_log(client: Client) -> None:
    """It has the lines of all of them, the earliest first, and new ones until the run ends."""
    seen.update(("fetch 1", "fetch 2"))
    run = await client.submit(order)
    lines = [(line.task, line.text) async for line in run.log()]
    assert sorted(lines) == [("fetch[0]", "page 1"), ("fetch[1]", "page 2")]
    assert [line.text async for line in run.log(follow=False, called=False)] == []
