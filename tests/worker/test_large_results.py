"""Results that are allowed one by one arrive however many there are."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from itertools import starmap

import pytest

from flowfabric import App, Client, Context, PermanentError, connect
from flowfabric.contract import limits
from flowfabric.server.run import running
from flowfabric.worker import Worker, calls
from tests.worker.rig import Rig, opened

app = App("pages")
withdrawn: list[tuple[int, int]] = []
SIZE = 700_000
PAGES = limits.MERGED_BYTES_MAX // SIZE + 2


@app.task
async def fetch(page: int, size: int = SIZE) -> str:
    if page < 0:
        raise ValueError("no such page")
    return f"{page}:" + "x" * size


def found(pages: list[str]) -> list[int]:
    """Return which pages have arrived whole."""
    return [int(page.partition(":")[0]) for page in pages if len(page) > SIZE]


@app.task
async def index(pages: list[str]) -> list[int]:
    return found(pages)


@app.task
async def collect(ctx: Context, missing: int = 0) -> list[int]:
    wanted = [*range(PAGES), *[-1] * missing]
    if missing:
        results = await ctx.map(fetch, wanted, return_exceptions=True)
        return found([each for each in results if isinstance(each, str)])
    pages = await ctx.map(fetch, wanted)
    await ctx.sleep("again from the top", 0.01)
    return found(pages)


@pytest.fixture(params=["embedded", "http"])
async def client(request: pytest.FixtureRequest) -> AsyncGenerator[Client]:
    """A client of a store at which a worker works, both embedded or through a server."""
    async with opened() as (rig, backend):
        if request.param == "embedded":
            async with Worker(rig.stores, app):
                yield Client(rig.stores)
            return
        async with running(backend, engine=False) as url, connect(url) as found, Worker(found.stores, app):
            yield found


@pytest.mark.parametrize("missing", [0, 1])
async def test_of_a_map(client: Client, missing: int) -> None:
    """The task gets all of them, also after a wait, and when some have failed."""
    run = await client.submit(collect, missing=missing)
    assert await run.result(timeout="60s") == [*range(PAGES)]


async def test_of_a_workflow(client: Client) -> None:
    """The next task gets them as its argument, and the submitter as the result."""
    flow = app.workflow("pages")
    pages = flow.map(fetch, range(PAGES))
    indexed = flow.add(index, pages.result)
    assert await (await client.submit(indexed)).result(timeout="60s") == [*range(PAGES)]
    assert found(await (await client.submit(pages)).result(timeout="60s")) == [*range(PAGES)]


@app.task
async def one_by_one(ctx: Context, count: int) -> int:
    return sum([len(await ctx.call(fetch, page, size=1_000)) for page in range(count)])


async def test_of_many_calls(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run keeps as much of them as there is room for beside its steps."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 3_000)
    async with Worker(rig.stores, app):
        run = await Client(rig.stores).submit(one_by_one, 6)
        assert await run.result(timeout="60s") == 6 * 1_002
        assert sum(len(step.value) > 999 for step in await run.steps() if isinstance(step.value, str)) == 2


@app.task
async def summarize(page: int) -> int:
    return page


@app.task
async def digest(ctx: Context, sizes: list[int], undoes: bool) -> list[int]:
    async def branch(page: int, size: int) -> int:
        await ctx.call(fetch, page, size)
        summary = await ctx.call(summarize, page)
        await ctx.undo("summarize", lambda: withdrawn.append((page, summary)))
        return summary

    summaries = await asyncio.gather(*starmap(branch, enumerate(sizes)))
    await ctx.sleep("again from the top", 1)
    if undoes:
        raise PermanentError("not wanted")
    return summaries


@pytest.fixture
def flowfabric_app() -> App:
    withdrawn.clear()
    return app


@pytest.mark.parametrize("undoes", [False, True])
async def test_a_result_that_is_read_again_keeps_its_place_among_branches(ff, undoes: bool, caplog) -> None:
    """Else the branches take the numbers of their next calls in another order, and get each other's results."""
    sizes = [SIZE, 1] * 10
    run = await ff.submit(digest, sizes, undoes)
    await ff.advance(seconds=5)
    if undoes:
        assert sorted(withdrawn) == [(page, page) for page in range(len(sizes))]
    else:
        assert await run.result() == [*range(len(sizes))] and not caplog.messages
