"""A worker that was frozen, or whose machine slept, repeats no work: it renews its leases before it trusts them."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

from flowfabric.contract.execution import ResultCompleted
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.worker import App, Context, Worker, WorkerClient, instants
from tests.worker.rig import until

app = App("sleeping")
TTL_S = 600
"""No renewal falls due by itself."""


@pytest.fixture
def sleep(monkeypatch, backend):
    """Return a function that moves the worker's wall clock alone. No notice of a loss arrives, as after a sleep."""
    slept_s = []
    clocks = SimpleNamespace(
        time_ns=lambda: time.time_ns() + sum(slept_s) * 10**9, perf_counter=time.perf_counter
    )
    monkeypatch.setattr(instants, "time", clocks)
    monkeypatch.setattr(backend.worker, "listen", lambda _: asyncio.Future())
    return slept_s.append


@pytest.fixture(params=[False, True], ids=["kept", "lost"])
def is_lost(request):
    return request.param


@pytest.fixture
def late_reply(backend, monkeypatch, sleep, is_lost):
    """The machine sleeps while the first lease is on its way."""
    claim = backend.lease.claim

    async def claim_and_sleep(command):
        reply = await claim(command)
        for lease in (each for each in reply.leases if each.lease_epoch == 1):
            sleep(TTL_S)
            if is_lost:
                await backend.lease.revoke(LeaseRevoke(execution_id=lease.execution_id))
        return reply

    monkeypatch.setattr(backend.lease, "claim", claim_and_sleep)


@pytest.mark.usefixtures("late_reply")
async def test_a_late_lease_starts_no_task_if_it_is_lost(rig, is_lost) -> None:
    own, starts = App("own"), []

    @own.task
    async def pay(ctx: Context) -> None:
        starts.append((ctx.fencing_token, ctx.is_lease_healthy))

    async with Worker(rig.stores, own, lease_ttl=TTL_S):
        await rig.run(pay)
    assert starts == [(1 + is_lost, True)]


@pytest.mark.usefixtures("late_reply")
async def test_a_manual_worker_gets_no_lost_lease(rig, is_lost) -> None:
    await rig.submit("pay")
    async with WorkerClient(rig.stores, worker_id="manual", lease_ttl=TTL_S) as worker:
        task = await worker.claim_next()
        assert task is None if is_lost else task.is_lease_healthy


async def test_a_step_after_a_sleep_waits_for_a_renewal(rig, sleep, is_lost) -> None:
    own, paid, health = App("own"), [], []

    @own.task
    async def pay(ctx: Context) -> None:
        if ctx.fencing_token == 1:
            if is_lost:
                await rig.stores.lease.revoke(LeaseRevoke(execution_id=ctx.execution_id))
            sleep(TTL_S)
            health.append(ctx.is_lease_healthy)
        await ctx.step("pay", lambda: paid.append(ctx.fencing_token))
        health.append(ctx.is_lease_healthy)

    async with Worker(rig.stores, own, lease_ttl=TTL_S):
        await rig.run(pay)
    assert (paid, health) == ([1 + is_lost], [False, True])


async def test_a_lease_is_renewed_after_a_sleep(rig, sleep) -> None:
    await rig.submit("pay")
    async with WorkerClient(rig.stores, worker_id="manual", lease_ttl=TTL_S) as worker:
        task = await worker.claim_next()
        sleep(TTL_S)
        await until(lambda: task.is_lease_healthy)
        assert (await rig.describe(task.execution_id)).current_lease.last_renewed_at_ms


@app.task(process=True)
async def waits_for_renewals(ctx: Context) -> None:
    for _ in range(2):
        before = ctx._run.held.held_at
        await until(lambda before=before: ctx._run.held.held_at > before and ctx.is_lease_healthy)


async def test_a_process_of_a_task_hears_of_renewals(rig) -> None:
    """Else its lease would seem unhealthy after one life."""
    async with Worker(rig.stores, app, lease_ttl=2):
        assert isinstance(await rig.run(waits_for_renewals), ResultCompleted)
