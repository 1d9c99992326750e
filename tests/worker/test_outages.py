"""A worker outlives an outage longer than its leases: nothing that it had begun is done again."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.client.http import HttpStores
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.execution import ResultCompleted
from flowfabric.engine.supervisor import Engine
from flowfabric.server.run import running
from flowfabric.worker import App, Context, SyncContext, Worker
from tests.proxy import Proxy
from tests.worker.rig import Rig, opened, until

app = App("outages")
begun: list[asyncio.Event] = []

raised: list[type] = []
contexts: list[SyncContext] = []

TTL_S = 0.4


@app.task
async def charge() -> str:
    begun.append(asyncio.Event())
    await begun[-1].wait()
    return "charged"


async def test_what_ran_through_an_outage_is_done_once() -> None:
    """The server is away until the lease has long run out; the result that came meanwhile counts."""
    begun.clear()
    async with opened(engine=False) as (rig, backend), running(backend, engine=False) as url:
        proxy = Proxy(int(url.rpartition(":")[2]))
        await proxy.open()

        stores = HttpStores(f"http://127.0.0.1:{proxy.port}")
        try:
            async with Worker(stores, app, lease_ttl=TTL_S):
                execution_id = await rig.submit(charge)
                await until(lambda: len(begun) == 1)
                await proxy.shut()
                begun[0].set()
                await until(lambda: _has_run_out(rig, backend, execution_id))
                engine = Engine(backend, after_outage=True)
                await engine.start()
                await proxy.open()
                ended = await rig.result(execution_id)
                await engine.stop(5.0)
        finally:
            await stores.close()
            await proxy.close()
    assert isinstance(ended, ResultCompleted)
    assert (ended.attempt_index, len(begun)) == (0, 1)


async def _has_run_out(rig: Rig, backend: Backend, execution_id: str) -> bool:
    lease = (await rig.describe(execution_id)).current_lease  # type: ignore[arg-type]
    now_ms = (await backend.timers.read_due(1)).now_ms
    return lease is not None and lease.expires_at_ms + 200 < now_ms


@app.task
def falls_back(ctx: SyncContext, how: str) -> None:
    contexts.append(ctx)
    try:
        ctx.progress(50) if how == "progress" else (ctx.stream("frame"), ctx.flush())
    except BaseException as error:
        raised.append(type(error))


@pytest.mark.parametrize(("concept", "verb"), [("execution", "progress"), ("stream", "append")])
async def test_a_lease_that_is_lost_in_an_outage_arrives_as_a_cancel(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, concept: str, verb: str
) -> None:
    """`except Exception` would take the store's error for a failure of the task's own work."""

    async def lose(_: object) -> None:
        contexts[-1]._run.held.lose("stale_lease")
        raise OutcomeUnknown

    raised.clear()
    monkeypatch.setattr(getattr(rig.stores, concept), verb, lose)
    async with Worker(rig.stores, app):
        await rig.submit(falls_back, how=verb)
        await until(lambda: bool(raised))
    assert raised[0] is asyncio.CancelledError


@app.task
async def greet(ctx: Context) -> str:
    await ctx.stream("frame")
    return "hello"


@app.task
async def uses_its_handle(ctx: Context) -> list[object]:
    run = await ctx.submit(greet)
    found = [await run.result(), await run.state(), *[each.value async for each in run.stream(called=True)]]
    await (await ctx.submit(charge.using(delay="1h"))).cancel()
    return found


uses_it_apart = app.task(name="uses_it_apart", process=True)(uses_its_handle.function)


@pytest.mark.parametrize("task", [uses_its_handle, uses_it_apart], ids=lambda task: task.name)
async def test_the_handle_of_a_submit_outlasts_an_outage(rig: Rig, monkeypatch, task) -> None:
    def lose_first_reply(call):
        sent = []

        async def send(command):
            sent.append(await call(command))
            if len(sent) == 1:
                raise OutcomeUnknown
            return sent[-1]

        return send

    for verb in ("read_state", "cancel"):
        monkeypatch.setattr(rig.stores.execution, verb, lose_first_reply(getattr(rig.stores.execution, verb)))
    async with Worker(rig.stores, app, concurrency=2):
        ended = await rig.result(await rig.submit(task))
    assert isinstance(ended, ResultCompleted), ended
    assert ended.result.data == b'["hello","completed","frame"]'
