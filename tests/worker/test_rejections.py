"""A refused token, a proxy's own answer or a server's internal error neither fails a run nor repeats its work."""

from __future__ import annotations

import asyncio
import json
from collections import Counter

import pytest

import flowfabric
from flowfabric import App, Client, Context, TaskFailed, backends
from flowfabric.client.http import HttpStores
from flowfabric.contract.errors import OutcomeUnknown, Unauthorized
from flowfabric.server.run import running
from flowfabric.worker import Worker, leases
from tests.client.cutting import Cut, cutting

app = App("rejections")
paid = Counter()


def reply(status, **error):
    kind, body = (
        ("application/json", json.dumps({"error": {"message": "no", **error}}))
        if error
        else ("text/html", "<p>")
    )
    return (
        f"HTTP/1.1 {status} X\r\ncontent-type: {kind}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
    )


REJECTIONS = {
    "token": reply(401, code="unauthorized"),
    "scope": reply(403, code="forbidden", details={"scope": "work"}),
    "firewall": reply(403),
    "gateway": reply(403, code="AccessDenied"),
    "login": reply(302),
    "maintenance": reply(200),
    "internal": reply(500, code="internal"),
}


async def pay(name: str, times: int = 1) -> str:
    paid[name] += 1
    return name * times


ship = app.task(name="ship")(pay)


@app.task
async def order(ctx: Context) -> str:
    await ctx.progress(1)
    await ctx.stream("begun")
    ctx.log.info("paying")
    first = await ctx.step("pay", pay, "a")
    await ctx.undo("pay", pay, "refund")
    await ctx.usage.report(tokens=1)
    await ctx.sleep("rest", "1ms")
    return "".join([first, await ctx.call(ship, "b"), *await ctx.map(ship, ["c", "d"])])


@app.task(process=True)
async def apart(ctx: Context) -> str:
    return await ctx.step("pay", pay, "a")


@app.task(retries=1, backoff="1ms")
async def query(ctx: Context, where: str) -> str:
    if where == "step":
        return await ctx.step("ask", pay, "SELECT")
    if where == "error" and ctx.attempt == 0:
        raise ValueError("SELECT")
    return await pay("SELECT" if where == "result" else "rows")


@app.task
async def read_pages(ctx: Context) -> int:
    return len(await asyncio.gather(*(ctx.step(name, pay, name, 200_000) for name in "abcdefghij")))


@pytest.fixture
async def served(monkeypatch):
    """A client of the store, and a proxy before its server."""
    paid.clear()
    monkeypatch.setattr(leases, "FIRST_PAUSE_S", 0.001)
    backend = await backends.connect("sqlite:///:memory:")
    async with running(backend) as url, cutting(int(url.rpartition(":")[2])) as proxy:
        yield Client(backend), proxy
    await backend.close()


@pytest.fixture
async def working(served):
    stores = HttpStores(served[1].url)
    async with Worker(stores, app):
        yield served
    await stores.close()


def every_other(rejection):
    """Reject every other request of each route, apart from claims."""
    seen = Counter()

    def intercept(line, _):
        seen[line] += 1
        return rejection if seen[line] % 2 and "/workers" not in line else None

    return intercept


@pytest.mark.parametrize("rejection", REJECTIONS)
async def test_rejected_calls_are_repeated(working, rejection):
    ff, proxy = working
    proxy.intercept = every_other(REJECTIONS[rejection])
    run = await ff.submit(order)
    assert await run.result(timeout=25) == "abcd"
    assert paid == Counter("abcd")
    assert len(await run.attempts()) == 1
    assert [line.text async for line in run.log()] == ["paying"]


async def test_a_task_process_repeats_them_too(working):
    ff, proxy = working
    proxy.intercept = every_other(REJECTIONS["firewall"])
    assert await (await ff.submit(apart)).result(timeout=25) == "a"


@pytest.mark.parametrize("where", ["step", "result", "error"])
async def test_content_that_never_passes_is_paid_once(working, monkeypatch, where):
    ff, proxy = working
    proxy.intercept = lambda _, body: REJECTIONS["firewall"] if b"SELECT" in body else None
    monkeypatch.setattr(leases.HeldLease, "_rejected_max_s", 0)
    run = await ff.submit(query, where)
    if where == "error":
        assert await run.result(timeout=25) == "rows"
    else:
        with pytest.raises(TaskFailed, match=r"rejected again and again: .* status 403"):
            await run.result(timeout=25)
    assert paid.total() == 1


async def test_a_lockout_is_never_given_up(working, monkeypatch):
    ff, proxy = working
    proxy.intercept = every_other(REJECTIONS["token"])
    monkeypatch.setattr(leases.HeldLease, "_rejected_max_s", 0)
    assert await (await ff.submit(query, "step")).result(timeout=25) == "SELECT"


async def test_steps_that_end_together_pass_a_usual_proxy(working):
    ff, proxy = working
    proxy.body_max = 1024 * 1024
    assert await (await ff.submit(read_pages)).result(timeout=25) == 10


async def test_a_repeated_claim_drops_no_lease_for_a_lockout(served, monkeypatch):
    ff, proxy = served
    monkeypatch.setattr("flowfabric.worker.claiming.REFUSED_PAUSE_S", 0)
    run = await ff.submit(ship, "a")
    proxy.cut("/claim", Cut.REPLY)
    reject = every_other(REJECTIONS["token"])
    proxy.intercept = lambda line, body: reject(line, body) if "/renew" in line else None
    stores = HttpStores(proxy.url)
    async with Worker(stores, app):
        assert await run.result(timeout=25) == "a"
    await stores.close()
    assert proxy.count("/renew") >= 2


async def test_no_worker_starts_without_its_schedules(served):
    _, proxy = served
    proxy.intercept = lambda line, _: REJECTIONS["token"] if "/publish" in line else None
    stores = HttpStores(proxy.url)
    with pytest.raises(Unauthorized):
        await Worker(stores, app).run()
    await stores.close()


@pytest.mark.parametrize("rejection", REJECTIONS)
async def test_a_rejection_does_not_make_an_outcome_known(served, rejection):
    direct, proxy = served
    proxy.cut("POST /v1/executions", Cut.REPLY)
    proxy.intercept = lambda *_: REJECTIONS[rejection] if proxy.count("POST") > 1 else None
    async with flowfabric.connect(proxy.url) as ff:
        with pytest.raises(OutcomeUnknown) as caught:
            await ff.submit(order)
    assert await direct.run(caught.value.details["execution_id"]).state() == "waiting"
