"""Resources: made once for the handlers of a worker, and left when it has stopped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from flowfabric import App, Context, Misuse, SyncContext, current_context
from flowfabric.worker import Worker
from tests.worker.rig import Rig


class Pool:
    """What handlers share."""

    def __init__(self) -> None:
        self.is_open = True


app = App("resources")
made: list[Pool] = []
trouble: list[Exception] = []


@app.resource
async def pool() -> AsyncIterator[Pool]:
    if trouble:
        raise trouble.pop()
    found = Pool()
    made.append(found)
    yield found
    found.is_open = False


@app.task(retries=1, backoff=0)
async def uses(ctx: Context) -> bool:
    return ctx.resource(Pool) is made[-1] and made[-1].is_open


@app.task
def uses_in_thread(ctx: SyncContext) -> bool:
    return ctx.resource(Pool) is made[-1]


@app.task
def lacks(ctx: SyncContext) -> int:
    return ctx.resource(int)


@app.task(process=True)
def uses_apart(ctx: SyncContext) -> bool:
    return ctx.resource(Pool).is_open and len(made) == 1


async def test_all_handlers_share_it(rig: Rig) -> None:
    """It is there before the first handler, in threads too, and is left at the end; another process makes its own."""
    made.clear()
    async with Worker(rig.stores, app):
        results = await asyncio.gather(*map(rig.run, (uses, uses, uses_in_thread, uses_apart)))
        assert [each.result.data for each in results] == [b"true"] * 4
        assert (len(made), made[0].is_open) == (1, True)
        execution_id = await rig.submit(lacks)
        await rig.result(execution_id)
        failure = (await rig.describe(execution_id)).failure
        assert failure is not None and "no resource of type int" in failure.message
    assert not made[0].is_open


async def test_one_that_cannot_be_made(rig: Rig) -> None:
    """The worker starts nevertheless; the attempts that need it fail until it can be made."""
    trouble[:] = [OSError("not yet"), OSError("not yet")]
    async with Worker(rig.stores, app):
        assert (await rig.run(uses)).result.data == b"true"
    assert not trouble


async def yields_something() -> AsyncIterator:
    yield 1


async def takes_arguments(name: str) -> AsyncIterator[str]:
    yield name


async def returns() -> int:
    return 1


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (yields_something, "says what it yields"),
        (takes_arguments, "takes no arguments"),
        (returns, "yields once"),
        (asynccontextmanager(pool), "already has a resource of type Pool"),
    ],
)
def test_what_cannot_be_one(function: Callable[[], object], message: str) -> None:
    """A function that cannot make a resource is refused where it is declared."""
    with pytest.raises(Misuse, match=message):
        app.resource(function)


async def test_each_app_has_its_own(rig: Rig) -> None:
    """Two apps in one worker make the same type. A third one without it gets the last."""

    def app_of(name: str) -> App:
        part = App(name)

        @part.task(name=name)
        async def read(ctx: Context) -> str:
            return ctx.resource(str)

        async def database() -> AsyncIterator[str]:
            yield name

        if name != "other":
            part.resource(database)
        return part

    whole = App("whole")
    for name in ("billing", "mail", "other"):
        whole.include(app_of(name))
    async with Worker(rig.stores, whole):
        found = [(await rig.run(task)).result.data for task in whole]
    assert found == [b'"billing"', b'"mail"', b'"mail"']


async def test_a_resource_that_an_attempt_opens_belongs_to_no_run(rig: Rig) -> None:
    app, seen = App("late"), []

    @app.resource
    async def numbers() -> AsyncIterator[int]:
        seen.append(current_context())
        if len(seen) == 1:
            raise ConnectionError
        yield 7

    @app.task
    async def use(ctx: Context) -> int:
        return ctx.resource(int)

    async with Worker(rig.stores, app):
        assert (await rig.run(use)).result.data == b"7"
    assert seen == [None, None]


@pytest.mark.parametrize("how", ["fails", "is cancelled", "is cancelled at once"])
async def test_one_that_has_ended_is_made_again(rig: Rig, how: str) -> None:
    app, breaks, tasks = App("session"), asyncio.Event(), []

    async def read() -> None:
        await breaks.wait()
        raise ConnectionError

    @app.resource
    async def session() -> AsyncIterator[int]:
        tasks.append(asyncio.current_task())
        async with asyncio.TaskGroup() as group:
            if len(tasks) == 1:
                if how == "is cancelled at once":
                    raise asyncio.CancelledError
                group.create_task(read())
            yield len(tasks)

    @app.task
    async def use(ctx: Context) -> int:
        return ctx.resource(int)

    async with Worker(rig.stores, app):
        (breaks.set if how == "fails" else tasks[0].cancel)()
        await asyncio.wait(tasks)
        assert (await rig.run(use)).result.data == b"2"


@pytest.mark.parametrize("drain_s", [0, 3_600])
async def test_one_that_hangs_while_it_closes_is_cancelled(rig: Rig, monkeypatch, drain_s) -> None:
    monkeypatch.setattr("flowfabric.worker.runtime.SETTLE_GRACE_S", 0.01)
    app, closes, closed = App("hanging"), asyncio.Event(), []
    app.task(name="nothing")(lambda: None)

    @app.resource
    async def outer() -> AsyncIterator[str]:
        try:
            yield ""
        finally:
            closed.append("outer")

    @app.resource
    async def inner() -> AsyncIterator[int]:
        yield 1
        closes.set()
        await asyncio.Event().wait()

    async with asyncio.timeout(20), Worker(rig.stores, app, drain_timeout=drain_s) as worker:
        stopping = asyncio.create_task(worker.stop())
        await closes.wait()
        if drain_s:
            worker.request_stop()
        await stopping
    assert closed == ["outer"]
