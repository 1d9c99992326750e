"""A call from another event loop is refused, and the calls beside it go on."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import flowfabric

CALLS = (lambda ff, _: ff.submit("a"), lambda _, run: run.signal("go"), lambda _, run: run.cancel())


async def check_foreign_calls(url: str) -> None:
    async with flowfabric.connect(url) as ff:
        for call in CALLS:
            for turns in range(4):
                run = await ff.submit("a")
                own = asyncio.ensure_future(call(ff, run))
                for _ in range(turns):
                    await asyncio.sleep(0)
                with (
                    ThreadPoolExecutor() as pool,
                    pytest.raises(flowfabric.Misuse, match="another event loop"),
                ):
                    pool.submit(asyncio.run, asyncio.wait_for(call(ff, run), 10)).result()
                await own


async def test_a_server(served) -> None:
    await check_foreign_calls(served.url)


@pytest.mark.parametrize("store", ["empty_node", "empty_postgres"])
async def test_a_store(store: str, request) -> None:
    await check_foreign_calls(request.getfixturevalue(store).url)


def test_sqlite_takes_one_loop_after_the_other(tmp_path) -> None:
    async def connect():
        return await flowfabric.connect(f"sqlite:///{tmp_path}/a.db")

    ff = asyncio.run(connect())
    assert asyncio.run(ff.submit("a")).id != asyncio.run(ff.submit("a")).id
    asyncio.run(ff.close())
    assert [each.name for each in tmp_path.iterdir()] == ["a.db"]
