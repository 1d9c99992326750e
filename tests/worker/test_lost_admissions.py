"""A failover may keep a lease and lose its admission. Its task counts towards its limits all the same."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from flowfabric import App, Context
from flowfabric.backends.composed.limits.admission import Admission
from flowfabric.contract.budget import BudgetById
from flowfabric.contract.execution import ExecutionComplete
from flowfabric.contract.quota import QuotaById
from flowfabric.testing import Lab
from flowfabric.worker import WorkerClient
from tests.worker.test_lost_writes import Failover

app = App("lost_admissions")


@app.task(budget="model", estimate={"tokens": 10}, quota="gpu")
async def agent(ctx: Context, tenant: str, way: str = "report") -> None:
    await ctx.progress(1)
    await asyncio.sleep(1)  # sleeps: by virtual time
    if way == "back_off":
        await ctx.back_off("1h")
    elif way == "reserve":
        async with ctx.reserve(tokens=1_000):
            pass
    for number in range(5 * (way == "report")):
        await ctx.step(f"ask {number}", ctx.usage.report, tokens=60)


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def lose_the_admission(ff: Lab, way: str = "report", **budget):
    await ff.client.budgets.set("model", {"tokens": 100}, on_hard_limit="fail", **budget)
    await ff.client.quotas.set("gpu", max_running=1)
    await ff.advance(seconds=0.1)
    run = await ff.client.submit(agent, tenant="acme", way=way)
    Failover(ff.backend.writer, range(1, 2))
    await ff.advance(seconds=0.5)
    assert (await run.state(), await count_running(ff)) == ("active", 0)
    return run


async def count_running(ff: Lab) -> int:
    return (await ff.backend.quota.describe(QuotaById(quota_id="gpu"))).running


@pytest.mark.parametrize(("way", "used"), [("report", 120), ("reserve", 0)])
async def test_the_task_stops_at_its_budget(ff: Lab, way: str, used: int) -> None:
    run = await lose_the_admission(ff, way)
    await ff.advance(seconds=2)
    budget = await ff.backend.budget.describe(BudgetById(budget_id="model"))
    assert (await run.state(), budget.used.get("tokens", 0)) == ("failed", used)
    assert not any(budget.reserved.values()) and not await count_running(ff)
    assert not (await ff.backend.maintenance.fsck()).findings


async def test_it_counts_for_its_own_value(ff: Lab) -> None:
    await lose_the_admission(ff, per="tenant")
    await ff.advance(seconds=2)
    (spent,) = await ff.client.budgets.usage("model", by="value")
    assert (spent.name, spent.used) == ("acme", {"tokens": 120})


async def test_its_quota_backs_off(ff: Lab) -> None:
    await lose_the_admission(ff, "back_off")
    await ff.advance(seconds=2)
    later = await ff.client.submit(agent, tenant="acme", way="")
    await ff.advance(seconds=5)
    assert await later.state() == "waiting"


async def test_a_renewal_takes_the_slot_again_also_past_the_limit(ff: Lab) -> None:
    await ff.client.quotas.set("gpu", max_running=1)
    await ff.advance(seconds=0.1)
    for _ in range(2):
        await ff.client.submit(agent.using(queue="side", budget=[]), tenant="acme")
    async with WorkerClient(
        ff.backend, worker_id="w", queues=["side"], max_concurrent=2, lease_ttl=30
    ) as worker:
        Failover(ff.backend.writer, range(2, 3))
        tasks = [await worker.claim_next(), await worker.claim_next()]
        assert all(tasks) and await count_running(ff) == 1
        await ff.advance(seconds=10)
        assert await count_running(ff) == 2
        assert not (await ff.backend.maintenance.fsck()).findings
        for task in tasks:
            await task.complete()
    assert await count_running(ff) == 0


async def test_a_lease_that_ends_meanwhile_keeps_no_slot(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    run = await lose_the_admission(ff)
    read = Admission.read_input

    async def complete_first(admission, lease):
        await ff.backend.execution.complete(ExecutionComplete(execution_id=run.id, fence=lease.fence))
        return await read(admission, lease)

    monkeypatch.setattr(Admission, "read_input", complete_first)
    monkeypatch.setattr("flowfabric.backends.composed.lease._has_lost", AsyncMock(return_value=False))
    await ff.advance(seconds=1)
    assert (await run.state(), await count_running(ff)) == ("completed", 0)
