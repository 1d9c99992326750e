"""A worker whose lease may be gone asks the store before it begins anything that costs money."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from flowfabric import App, Client, Context, PermanentError, SyncContext
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.worker import Worker, heartbeat, running, undoing
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.heartbeat import LeaseKeeper
from tests.worker.rig import PATIENCE_S, Rig, until

app = App("former")
done: list[str] = []
meanwhile: list[Callable[[Attempt], Awaitable[None]]] = []
"""Happens once, in the first start."""


@pytest.fixture(autouse=True)
def _unheard(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither notices nor renewals in the background reach the worker."""
    done.clear()
    meanwhile.clear()
    monkeypatch.setattr(LeaseKeeper, "_tick", lambda *_: None)
    monkeypatch.setattr(heartbeat, "_listen_for_losses", lambda *_: asyncio.Event().wait())


async def interrupt(attempt: Attempt) -> None:
    if meanwhile:
        await meanwhile.pop()(attempt)


async def outlast_the_lease(attempt: Attempt) -> None:
    now, ttl_s = attempt.held.now, attempt.held.ttl_s
    attempt.held.now = lambda: now() + ttl_s


async def revoke(attempt: Attempt) -> None:
    await attempt.stores.lease.revoke(LeaseRevoke(execution_id=attempt.lease.execution_id))


async def lose_the_lease(attempt: Attempt) -> None:
    await outlast_the_lease(attempt)
    await revoke(attempt)


@app.task
async def pays(ctx: Context) -> None:
    await interrupt(ctx._run)
    await ctx.step("pay", done.append, "paid")


@app.task
def pays_in_a_thread(ctx: SyncContext) -> None:
    ctx._run.block_on(interrupt(ctx._run))
    ctx.step("pay", done.append, "paid")


@pytest.mark.parametrize("task", [pays, pays_in_a_thread])
@pytest.mark.parametrize(("event", "attempts"), [(lose_the_lease, 2), (outlast_the_lease, 1)])
async def test_a_step_is_done_once(rig: Rig, task: Any, event: Any, attempts: int) -> None:
    meanwhile.append(event)
    async with Worker(rig.stores, app):
        run = await Client(rig.stores).submit(task)
        await run.result(timeout=PATIENCE_S)
    assert (done, len(await run.attempts())) == (["paid"], attempts)


@app.task
async def pays_without_steps() -> None:
    done.append("paid")


async def test_a_task_does_not_begin_after_slow_reads(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    read = running._input_of

    async def read_slowly(attempt: Attempt) -> Any:
        await interrupt(attempt)
        return await read(attempt)

    monkeypatch.setattr(running, "_input_of", read_slowly)
    meanwhile.append(lose_the_lease)
    async with Worker(rig.stores, app):
        await rig.run(pays_without_steps)
    assert done == ["paid"]


@app.task
async def pays_many(ctx: Context) -> None:
    await interrupt(ctx._run)
    await asyncio.gather(*(ctx.step(f"pay {number}", done.append, "paid") for number in range(20)))


async def test_steps_wait_for_one_renewal_through_an_outage(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    renew = rig.stores.lease.renew

    async def renew_at_last(command: Any) -> Any:
        done.append("renewal")
        if len(done) < 3:
            raise Unavailable("away")
        return await renew(command)

    monkeypatch.setattr(rig.stores.lease, "renew", renew_at_last)
    meanwhile.append(outlast_the_lease)
    async with Worker(rig.stores, app):
        await rig.run(pays_many)
    assert done == ["renewal"] * 3 + ["paid"] * 20


@app.task
async def books(ctx: Context) -> None:
    booking = await ctx.step("book", lambda: ctx.attempt)
    await ctx.undo("book", lambda: done.append(f"released {booking}"))
    if not ctx.attempt:
        raise PermanentError("no seat")


async def test_an_undoing_leaves_a_rerun_alone(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """It stands still while another one finishes, and the run is rerun. Then it reads the run's new booking."""
    stopped = asyncio.Event()

    async def rerun(attempt: Attempt) -> None:
        assert attempt.own_task is not None
        attempt.own_task.add_done_callback(lambda _: stopped.set())
        await revoke(attempt)
        await rig.result(attempt.lease.execution_id)
        await run.rerun()
        await run.result(timeout=PATIENCE_S)

    async def undo_slowly(attempt: Attempt, *arguments: Any, **options: Any) -> None:
        await interrupt(attempt)
        await undoing.undo(attempt, *arguments, **options)

    monkeypatch.setattr(running, "undo", undo_slowly)
    meanwhile.append(rerun)
    run = await Client(rig.stores).submit(books)
    async with Worker(rig.stores, app), asyncio.timeout(PATIENCE_S):
        await stopped.wait()
    assert (done, await run.state()) == (["released 0"], "completed")


async def test_a_timeout_is_reported_before_the_end_of_its_function(rig: Rig, monkeypatch) -> None:
    """The function ends while the report is under way. Its release would start the task again."""
    slow, may_end, calls = App("slow"), threading.Event(), []
    fail, release_lease = rig.stores.execution.fail, rig.stores.lease.release

    @slow.task
    def too_slow(ctx: SyncContext) -> None:
        ctx._run.loop.call_soon_threadsafe(worker._attempts._time_out, ctx._run)
        may_end.wait(PATIENCE_S)

    async def fail_slowly(command: Any) -> Any:
        may_end.set()
        await until(lambda: worker._attempts.ended > 0)
        calls.append("failure")
        return await fail(command)

    monkeypatch.setattr(rig.stores.execution, "fail", fail_slowly)
    monkeypatch.setattr(
        rig.stores.lease, "release", lambda each: calls.append("release") or release_lease(each)
    )
    async with Worker(rig.stores, slow) as worker:
        await rig.submit(too_slow)
        await until(lambda: len(calls) > 1)
    assert calls == ["failure", "release"]
