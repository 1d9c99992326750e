"""The worker in TypeScript, run by Node.js as it is: against a real server, whatever happens."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from examples.typescript_worker import total
from flowfabric import App, Client, Context, PermanentError, Run, TaskFailed, connect
from flowfabric.client.http import HttpStores
from flowfabric.contract.worker import WorkerList
from flowfabric.server.run import running
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from tests.client.cutting import Cut, cutting
from tests.docs.pages import ROOT
from tests.generated_clients.generators import node

EXAMPLE = ROOT / "examples" / "typescript_worker"
TASKS = Path(__file__).parent / "typescript" / "tasks.ts"
WORK, ALL = "w" * 20, "a" * 20
PATIENCE_S = 60.0


@pytest.fixture
async def served() -> AsyncGenerator[tuple[str, Client]]:
    """A server with a token for workers, and a client that may do everything."""
    settings = ServerSettings.load({"FF_API_TOKEN": f"node:read+work:{WORK},{ALL}"}, listen="127.0.0.1:0")
    async with running("sqlite:///:memory:", settings) as url, connect(url, token=ALL) as ff:
        yield url, ff


@asynccontextmanager
async def program(
    path: Path, *arguments: str, **variables: str
) -> AsyncGenerator[asyncio.subprocess.Process]:
    """Run a worker in TypeScript from when it has registered until the block ends."""
    process = await asyncio.create_subprocess_exec(
        node(), "--no-warnings", path, *arguments, env=variables, stderr=asyncio.subprocess.PIPE
    )
    try:
        await says(process, b'"working"')
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def says(process: asyncio.subprocess.Process, event: bytes) -> bytes:
    """Return the line of its log that names an event."""
    assert process.stderr is not None
    while event not in (line := await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)):
        assert line, f"it ended without {event!r}"
    return line


async def test_tasks_of_two_languages_call_each_other(served: tuple[str, Client]) -> None:
    """The example runs as its page says, with the worker in Python beside it."""
    url, ff = served
    stores = HttpStores(url, token=ALL)
    worker = Worker(stores, total.app)
    async with worker, program(EXAMPLE / "main.ts", FLOWFABRIC_URL=url, FLOWFABRIC_TOKEN=WORK):
        average = await ff.submit("average", numbers=[1, 2, 6])
        greeting = await ff.submit(total.greet, name="Ada")
        wrong = await ff.submit("shout", txt=1)
        flow = total.app.workflow("twice")
        twice = await ff.submit(flow.add("shout", text=flow.add(total.greet, name="Ben").result))
        assert await twice.result(timeout=PATIENCE_S) == "HELLO BEN"
        assert await average.result(timeout=PATIENCE_S) == 3
        assert await greeting.result(timeout=PATIENCE_S) == "HELLO ADA"
        with pytest.raises(TaskFailed, match="text: a string is needed"):
            await wrong.result(timeout=PATIENCE_S)
    await stores.close()


async def test_an_undoing_is_not_taken_for_a_run_of_its_task(served: tuple[str, Client]) -> None:
    """The called task in Python can be undone, so the server begins to undo its caller."""
    (url, ff), app = served, App("python")

    @app.task(name="total")
    async def refuses(ctx: Context, numbers: list[int]) -> None:
        await ctx.undo("nothing", lambda: None)
        raise PermanentError("no total")

    stores = HttpStores(url, token=ALL)
    worker = Worker(stores, app)
    async with worker, program(EXAMPLE / "main.ts", FLOWFABRIC_URL=url, FLOWFABRIC_TOKEN=WORK):
        changes, run = await ff.changes().begin(), await ff.submit("average", numbers=[1])
        async with asyncio.timeout(PATIENCE_S):
            async for _ in changes:
                if (undoing := (await run.describe()).undoing) and undoing.failure:
                    break
    await stores.close()
    assert undoing.failure.category == "not_undone"


async def test_a_life(served: tuple[str, Client]) -> None:
    """It fails and tries again, keeps large numbers, stops what is cancelled, and signs itself off."""
    url, ff = served
    async with program(TASKS, url, WORK) as process:
        assert await (await ff.submit("fails")).result(timeout=PATIENCE_S) == 1
        assert await (await ff.submit("echoes", n=2**60 + 1)).result(timeout=PATIENCE_S) == {"n": 2**60 + 1}
        with pytest.raises(TaskFailed, match="cut inside a character"):
            await (await ff.submit("cuts")).result(timeout=PATIENCE_S)
        run = await ff.submit("waits")
        await ready(run)
        (info,) = (await ff.stores.worker.list(WorkerList())).workers
        assert (info.alive, info.slots, info.leases) == (True, 2, 1)
        await run.cancel("enough")
        assert b'"why":"cancelled"' in await says(process, b'"handler_stopped"')
        with pytest.raises(TaskFailed, match="call echoes is used twice"):
            await (await ff.submit("calls_twice")).result(timeout=PATIENCE_S)
        with pytest.raises(TaskFailed, match="the input is encrypted or large"):
            await (await ff.submit("echoes", **{"$flowfabric": {"sealed": "k:AA=="}})).result(
                timeout=PATIENCE_S
            )
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
    assert (await ff.stores.worker.list(WorkerList())).workers == ()


async def test_a_worker_that_is_killed(served: tuple[str, Client]) -> None:
    """The next one takes over, and finds what steps have kept."""
    url, ff = served
    async with program(TASKS, url, WORK) as first:
        run = await ff.submit("waits")
        await ready(run)
        first.kill()
        async with program(TASKS, url, WORK) as second:
            assert await run.result(timeout=PATIENCE_S) == {"first": first.pid, "now": second.pid}


@pytest.mark.parametrize("cut", [Cut.REPLY, Cut.REQUEST, Cut.BUSY, Cut.ABSENT])
async def test_lost_answers(served: tuple[str, Client], cut: Cut) -> None:
    """Whatever call gets no answer is made again, and has happened once."""
    url, ff = served
    async with cutting(int(url.rpartition(":")[2])) as proxy:
        calls = ("/claim", "/steps", "/stream", "/progress", "/complete")
        for path in calls:
            proxy.cut(path, cut)
        async with program(TASKS, proxy.url, WORK):
            run = await ff.submit("counts", to=2)
            assert await run.result(timeout=PATIENCE_S) == [1, 2]
            assert [frame.value async for frame in run.stream()] == [1, 2]
        assert all(proxy.count(path) > 1 for path in calls[:-1])


async def ready(run: Run[Any]) -> None:
    """Wait until the handler of a run has begun."""
    async for frame in run.stream():
        if frame.value == "ready":
            return
