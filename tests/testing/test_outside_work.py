"""The clock of `ff` does not skip ahead while a thread or a child process works for a task."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import aiosqlite
import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from flowfabric import App, Context, current_context, virtual_time

app = App("outside")
WORK_S = 2 * virtual_time.SILENCE_S
PROGRAM = ("sleep", str(WORK_S))  # sleeps: real time is the point
SLOW_QUERY = (
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 100000) SELECT max(x) FROM c"
)


@pytest.fixture
def flowfabric_app() -> App:
    return app


def work() -> None:
    time.sleep(WORK_S)  # sleeps: real time is the point


async def own_pool() -> None:
    with ThreadPoolExecutor() as pool:
        await asyncio.wrap_future(pool.submit(work))


async def sqlite() -> None:
    async with aiosqlite.connect(":memory:") as connection:
        await connection.execute_fetchall(SLOW_QUERY)


async def sqlalchemy() -> None:
    engine = create_async_engine("sqlite+aiosqlite://")
    async with engine.connect() as connection:
        await connection.execute(text(SLOW_QUERY))
    await engine.dispose()


async def program() -> None:
    await (await asyncio.create_subprocess_exec(*PROGRAM)).wait()


async def shell() -> None:
    await (
        await asyncio.create_subprocess_shell(" ".join(PROGRAM), stdout=asyncio.subprocess.PIPE)
    ).communicate()


WAYS = {
    "to_thread": partial(asyncio.to_thread, work),
    "thread of anyio": partial(anyio.to_thread.run_sync, work),
    "process of anyio": partial(anyio.run_process, PROGRAM),
    **{way.__name__: way for way in (own_pool, sqlite, sqlalchemy, program, shell)},
}


@app.task(timeout="1m")
async def works(way: str) -> None:
    await WAYS[way]()


@pytest.mark.parametrize("way", WAYS)
def test_a_submit_returns_after_the_work(ff, way: str) -> None:
    assert ff.submit(works, way).state == "completed"


servers: list[asyncio.subprocess.Process] = []


@app.task
async def starts_a_server(then_s: int) -> None:
    reads = (sys.executable, "-S", "-c", "import sys; sys.stdin.read()")
    servers.append(await asyncio.create_subprocess_exec(*reads, stdin=asyncio.subprocess.PIPE))
    await asyncio.sleep(then_s)  # sleeps: by virtual time


@pytest.mark.timeout(60)
@pytest.mark.parametrize(("then_s", "child_s"), [(0, 3_600), (3_600, 0.1)])
async def test_a_server_does_not_hold_the_clock(ff, monkeypatch, then_s: int, child_s: float) -> None:
    """Neither after its task nor after its first seconds."""
    monkeypatch.setattr(virtual_time, "OUTSIDE_S", child_s)
    await (await ff.submit(starts_a_server, then_s)).result()
    server = servers.pop()
    assert server.returncode is None
    ended = threading.Event()
    closing = asyncio.ensure_future(server.communicate(b""))
    closing.add_done_callback(lambda _: ended.set())
    server.stdin.close()
    await asyncio.to_thread(ended.wait)  # outside of a task, only a thread holds the clock


@app.task
async def stops_twice() -> None:
    connection = await aiosqlite.connect(":memory:")
    await connection.close()
    connection.stop()


@pytest.mark.timeout(60)
def test_a_call_that_no_thread_answers_does_not_hold_the_clock(ff, monkeypatch) -> None:
    monkeypatch.setattr(virtual_time, "OUTSIDE_S", 0.5)
    assert ff.submit(stops_twice).result() is None


async def test_a_step_finishes_in_a_thread_whose_future_is_cancelled(ff) -> None:
    """LangGraph cancels the futures of its plain nodes when one of them fails."""
    paid, began = [], threading.Event()

    def pay() -> None:
        began.set()
        work()
        paid.append(ff.now())

    @app.task(retries=1)
    async def abandons(ctx: Context) -> None:
        thread = asyncio.ensure_future(asyncio.to_thread(lambda: current_context().step("pay", pay)))
        if ctx.attempt:
            await thread
            return
        await asyncio.to_thread(began.wait)
        thread.cancel()
        raise ConnectionError

    start = ff.now()
    await (await ff.submit(abandons)).result()
    (at,) = paid
    assert at - start < 60
