"""A program cancels or stops its worker at any moment, from the start to the drain."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator

import anyio
import pytest

from flowfabric import App, Context, connect
from flowfabric.contract.worker import WorkerList
from flowfabric.worker import Worker, WorkerClient
from tests.cancelling import WAYS, cancel_at, left_over
from tests.worker.rig import until


def keepers() -> set[threading.Thread]:
    return {each for each in threading.enumerate() if each.name == "flowfabric-leases"}


@pytest.mark.parametrize("way", WAYS)
async def test_nothing_is_left(way) -> None:
    app, before, number = App("short"), keepers(), 0

    @app.task
    async def logs(ctx: Context) -> None:
        ctx.log.info("a line")
        await ctx.step("a", int)

    async def program() -> None:
        async with (
            connect("sqlite:///:memory:") as ff,
            Worker(ff.stores, app),
            WorkerClient(ff.stores, worker_id="manual"),
        ):
            await (await ff.submit(logs)).result()

    while await cancel_at(program(), number, way):
        assert (await left_over(), keepers() - before) == ([], set()), number
        number += 1
    assert number > 5


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("form", ["run", "block", "end of block"])
async def test_the_store_stays_open_for_the_drain(tmp_path, way, form) -> None:
    app, url = App("paying"), f"sqlite:///{tmp_path}/store.db"
    began, may_end, scope = asyncio.Event(), asyncio.Event(), anyio.CancelScope()

    @app.task
    async def pay() -> None:
        began.set()
        await may_end.wait()

    async def program() -> None:
        with scope:
            async with connect(url) as own:
                if form == "run":
                    await Worker(own.stores, app).run()
                async with Worker(own.stores, app):
                    await (asyncio.Event() if form == "block" else began).wait()

    async def let_it_run() -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async with connect(url) as ff:
        run, task = await ff.submit(pay), asyncio.create_task(program())
        await began.wait()
        await let_it_run()
        (scope if way == "scope" else task).cancel()
        await let_it_run()
        may_end.set()
        await asyncio.wait((task,))
        assert (await run.state(), task.cancelled()) == ("completed", way == "task")


async def test_a_second_cancel_ends_the_wait_for_the_drain(rig) -> None:
    app, may_end = App("long"), asyncio.Event()

    @app.task
    async def long() -> None:
        await may_end.wait()

    worker, run = Worker(rig.stores, app), await rig.submit(long)
    task = asyncio.create_task(worker.run())
    await until(lambda: worker.running == 1)
    await until(lambda: not task.cancel())
    assert (task.cancelling(), worker.running) == (2, 1)
    may_end.set()
    await worker.stop()
    assert (await rig.describe(run)).public_state == "completed"


@pytest.mark.parametrize("how", ["request_stop", "stop", "cancel"])
async def test_a_resource_that_hangs_does_not_hold_the_worker(how) -> None:
    app, began, before = App("hanging"), asyncio.Event(), keepers()

    @app.resource
    async def pool() -> AsyncIterator[int]:
        began.set()
        yield await asyncio.Event().wait()

    @app.task
    async def idle() -> None: ...

    async with connect("sqlite:///:memory:") as ff:
        worker = Worker(ff.stores, app)
        task = asyncio.create_task(worker.run() if how == "request_stop" else worker.start())
        await began.wait()
        if how == "stop":
            await worker.stop()
        else:
            (task.cancel if how == "cancel" else worker.request_stop)()
        await until(task.done)
        assert task.cancelled() if how == "cancel" else task.result() is None
        assert not (await ff.stores.worker.list(WorkerList())).workers
    assert (await left_over(), keepers() - before) == ([], set())
