"""Usage that a task reports after its cancel or timeout has been spent, and counts."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Client, Context, StepFailed, SyncContext, current_context
from flowfabric.chance import CHANCE
from flowfabric.contract.errors import OutcomeUnknown, Unavailable
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.worker import Worker
from tests.worker.rig import Rig, until

app = App("models")
contexts: list[SyncContext] = []
happened: list[str] = []
answered = threading.Event()


@pytest.fixture(autouse=True)
def flowfabric_app() -> App:
    contexts.clear()
    happened.clear()
    answered.clear()
    return app


def ask() -> None:
    contexts.append(ctx := current_context())
    answered.wait(60)
    try:
        ctx.report_usage(tokens=40)
        happened.append("goes on")
    finally:
        happened.append("ends")


@app.task(budget="model")
def plain(ctx: SyncContext) -> None:
    with ctx.reserve(tokens=50):
        ask()


@app.task(budget="model")
async def in_a_thread(ctx: Context, timeout: float | None = None) -> None:
    await ctx.using(timeout=timeout).step("ask", ask)


@pytest.mark.parametrize("case", ["plain", "in_a_thread", "step timeout"])
async def test_from_a_thread(rig: Rig, case: str) -> None:
    client = Client(rig.stores)
    await client.budgets.set("model", {"tokens": 100})
    async with Worker(rig.stores, app):
        if case == "step timeout":
            await rig.run(in_a_thread, timeout=0.5)
        else:
            run = await client.submit(case)
            await until(lambda: bool(contexts))
            await run.cancel()
            await until(lambda: contexts[0].is_cancelled)
        answered.set()
        await until(lambda: "ends" in happened)
    assert happened == ["ends"]
    assert [each.used for each in await client.budgets.usage("model")] == [{"tokens": 40}]


@app.task(budget="model", timeout="5s", retries=9, backoff="1s")
async def streams(ctx: Context) -> None:
    happened.append("begins")
    try:
        await asyncio.Event().wait()
    finally:
        await ctx.usage.report(tokens=40)


async def test_a_budget_stops_the_retries_of_timeouts(ff) -> None:
    await ff.client.budgets.set("model", {"tokens": 100})
    await ff.client.submit(streams)
    await ff.advance(minutes=5)
    assert happened == ["begins"] * 3


async def test_the_log_has_usage_that_an_outage_loses(ff, monkeypatch) -> None:
    async def refuse(_) -> None:
        raise Unavailable("the store is away")

    await ff.client.budgets.set("model", {"tokens": 100})
    monkeypatch.setattr(ff.backend.budget, "spend", refuse)
    with capture_logs() as lines:
        await ff.client.submit(streams)
        await ff.advance(seconds=8)
    assert [each["usage"] for each in lines if each["event"] == "usage_unconfirmed"] == [{"tokens": 40}]


@app.task(budget="model")
async def pays(ctx: Context, timeout: float | None = None) -> None:
    async def pay() -> None:
        await ctx.usage.report(tokens=40)

    with suppress(StepFailed):
        await ctx.using(timeout=timeout).step("pay", pay)


@pytest.mark.parametrize("jitter", [0, 0.5, 0.999])
@pytest.mark.parametrize("outage_s", [0.4, 0.8, 1.3])
async def test_a_late_report_outlasts_a_short_outage(ff, monkeypatch, outage_s: float, jitter: float) -> None:
    spend, times_s = ff.backend.budget.spend, []

    async def is_away_at_first(command):
        times_s.append(asyncio.get_running_loop().time())
        if times_s[-1] < times_s[0] + outage_s:
            raise Unavailable
        return await spend(command)

    await ff.client.budgets.set("model", {"tokens": 100})
    monkeypatch.setattr(ff.backend.budget, "spend", is_away_at_first)
    monkeypatch.setattr(CHANCE, "random", lambda: jitter)
    await ff.client.submit(streams)
    await ff.advance(seconds=7)
    assert (await ff.client.budgets.describe("model")).used == {"tokens": 40}


@pytest.mark.parametrize("first", ["refused", "away", "unanswered", "lost"])
@pytest.mark.parametrize("end", ["cancel", "revoke", "step timeout"])
async def test_a_report_under_way(ff, monkeypatch, end: str, first: str) -> None:
    """It counts once, or the log names it. `first` is the fate of its sendings until that end."""
    spend, until_s = ff.backend.budget.spend, []

    async def meets_the_end(command):
        time_s = asyncio.get_running_loop().time()
        if not until_s:
            until_s.append(time_s + 2)
            if first == "unanswered":
                await spend(command)
            if end != "step timeout":
                await (run.cancel() if end == "cancel" else revoke(command))
        if first != "refused" and time_s < until_s[0] - 1:
            raise Unavailable if first == "away" else OutcomeUnknown
        return await spend(command)

    async def revoke(command) -> None:
        await ff.backend.lease.revoke(LeaseRevoke(execution_id=command.execution_id))
        await run.cancel()

    await ff.client.budgets.set("model", {"tokens": 100})
    monkeypatch.setattr(ff.backend.budget, "spend", meets_the_end)
    with capture_logs() as lines:
        run = await ff.client.submit(pays, timeout=0.5 if end == "step timeout" else None)
        await ff.advance(seconds=8)
    is_unknown = first in ("unanswered", "lost") and end != "step timeout"
    used = (await ff.client.budgets.describe("model")).used.get("tokens", 0)
    assert used == (0 if is_unknown and first == "lost" else 40)
    assert [each["usage"] for each in lines if each["event"] == "usage_unconfirmed"] == [
        {"tokens": 40}
    ] * is_unknown


@app.task(budget="model")
async def crashes(ctx: Context) -> None:
    try:
        await ctx.step("ask", asyncio.sleep, 0)
    finally:
        await ctx.usage.report(tokens=40)


async def test_a_worker_that_a_test_has_killed_reports_nothing(ff) -> None:
    await ff.client.budgets.set("model", {"tokens": 100})
    ff.crash_at("ask")
    await (await ff.submit(crashes)).result()
    assert [each.used for each in await ff.client.budgets.usage("model")] == [{"tokens": 40}]
