"""A stopping worker hands runs back between steps, so a deploy pays for none twice. Time is virtual."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing
from functools import partial

import anyio
import pytest

from flowfabric.backends import connect
from flowfabric.backends.clock import ManualClock
from flowfabric.client.facade import Client
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.lease import LeaseHistory
from flowfabric.virtual_time import VirtualLoop
from flowfabric.worker import App, Context, SyncContext, Worker
from flowfabric.worker.draining import DURATIONS_KEPT, Drain
from tests.worker.rig import until

STOP_AT_S = 20
DRAIN_S = 30
paid = Counter()


async def pay(number: int, seconds: float = 7) -> int:
    paid[number] += 1
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    return number


def deploy(function, *, prepare=lambda backend: None, runs=1):
    """Replace a worker in the middle of a task's last run. Return its result and attempts, and the drain's length."""
    clock, app = ManualClock(10**12), App("deployed")
    task = app.task(name="task")(function)

    async def main():
        backend = await connect("sqlite:///:memory:", clock=clock)
        prepare(backend)
        try:
            async with Worker(backend, app, drain_timeout=DRAIN_S, lease_ttl="1h"):
                for _ in range(runs - 1):
                    await (await Client(backend).submit(task)).result()
                paid.clear()
                run = await Client(backend).submit(task)
                await asyncio.sleep(STOP_AT_S)  # sleeps: by virtual time
                stopped_at = loop.time()
            drained_s = loop.time() - stopped_at
            async with Worker(backend, app, lease_ttl="1h"):
                return await run.result(timeout="10m"), len(await run.attempts()), drained_s
        finally:
            await backend.close()

    with closing(VirtualLoop(lambda now: clock.advance(10**12 + int(now * 1_000) - clock.now_ms()))) as loop:
        return loop.run_until_complete(main())


async def bare(ctx, number):
    return await ctx.step(f"pay {number}", pay, number, 7 - number % 3)


async def with_retries(ctx, number):
    return await ctx.using(retries=1, timeout=8).step(f"pay {number}", partial(pay, number, 7 - number % 3))


async def with_timeout(ctx, number):
    async with asyncio.timeout(8):
        return await bare(ctx, number)


@pytest.mark.parametrize("width", [1, 3])
@pytest.mark.parametrize("step", [bare, with_retries, with_timeout])
def test_no_step_runs_twice(step, width) -> None:
    async def agent(ctx: Context) -> list[int]:
        slots = asyncio.Semaphore(width)

        async def one(number):
            async with slots:
                return await step(ctx, number)

        if width == 1:
            return [await one(each) for each in range(12)]
        return await asyncio.gather(*map(one, range(36)), return_exceptions=True)

    result, attempts, drained_s = deploy(agent)
    assert result == sorted(paid.elements()) == [*range(12 * width)]
    assert attempts == 2 and DRAIN_S - 7 <= drained_s < DRAIN_S


async def by_asyncio(step):
    await asyncio.wait_for(step, 2)


async def by_anyio(step):
    with anyio.fail_after(2):
        await step


async def by_own_timer(step, *, cancels=True):
    """A library's timer, which the worker cannot stop."""
    task, alarm = asyncio.ensure_future(step), asyncio.Future()
    asyncio.get_running_loop().call_later(2, (task if cancels else alarm).cancel)
    await asyncio.wait((task, alarm), return_when=asyncio.FIRST_COMPLETED)
    if task.cancelled() or not task.done():
        raise TimeoutError


@pytest.mark.parametrize(
    ("limited", "beside_paid"),
    [(by_asyncio, 1), (by_anyio, 1), (by_own_timer, 2), (partial(by_own_timer, cancels=False), 2)],
)
def test_no_limit_expires_around_a_held_step(limited, beside_paid) -> None:
    async def other():
        await pay(9, 48)

    async def agent(ctx: Context) -> str:
        beside = asyncio.ensure_future(ctx.step("beside", other))
        await ctx.step("long", pay, 0, 30)
        try:
            await limited(ctx.step("short", pay, 1, 1))
        except TimeoutError:
            return "late"
        await beside
        return "in time"

    assert deploy(agent)[:2] == ("in time", 2) and paid == {0: 1, 1: 1, 9: beside_paid}


@pytest.mark.parametrize(("last_s", "attempts"), [(1, 1), (15, 2)])
def test_each_function_has_the_durations_of_earlier_runs(last_s, attempts) -> None:
    """A run that fits into the drain still ends in it."""

    async def save():
        await pay(1, last_s)

    async def job(ctx: Context) -> None:
        await ctx.step("work", pay, 0, 40)
        await ctx.step("save", save)

    assert deploy(job, runs=2)[1] == attempts and paid == {0: 1, 1: 1}


def test_the_task_sees_the_cancel_of_a_drain() -> None:
    async def agent(ctx: Context) -> str:
        try:
            return str([await bare(ctx, each) for each in range(12)])
        except asyncio.CancelledError:
            return f"wrapped up: {ctx.cancel_reason}"

    assert deploy(agent)[:2] == ("wrapped up: draining", 1)


def test_a_release_does_not_overtake_a_result() -> None:
    def refuse_steps(backend):
        async def store_later(command, store=backend.step.store):
            if asyncio.get_running_loop().time() < STOP_AT_S + DRAIN_S + 1:
                raise Unavailable("the store is away")
            return await store(command)

        backend.step.store = store_later

    async def job(ctx: Context) -> None:
        await ctx.step("pay", pay, 0, STOP_AT_S + DRAIN_S - 1)

    assert deploy(job, prepare=refuse_steps)[1] == 2 and paid == {0: 1}


def test_an_old_duration_is_forgotten() -> None:
    drain = Drain()
    drain.begin(DRAIN_S)
    drain.note("task", pay, 3_600_000)
    for _ in range(DURATIONS_KEPT):
        assert drain.would_cut("task", pay, 0) and not drain.would_cut("other", pay, 0)
        drain.note("task", pay, 1)
    assert not drain.would_cut("task", pay, 0)


app = App("handover")


def goes_on(ctx: SyncContext) -> None:
    """Each step takes a day by the attempt's clock."""

    def work() -> None:
        ctx._run.held.store_offset_ms += 86_400_000

    while True:
        ctx.step(ctx.unique_name("work"), work)
        ctx.stream("worked")


in_thread = app.task(name="in_thread")(goes_on)
in_process = app.task(name="in_process", process=True)(goes_on)


@pytest.mark.parametrize("task", [in_thread, in_process], ids=lambda task: task.name)
async def test_a_plain_function_is_handed_back_at_its_next_step(rig, task) -> None:
    worker = Worker(rig.stores, app, drain_timeout="1h", lease_ttl="1h")
    await worker.start()
    run = await rig.submit(task)
    await until(partial(rig.frames, run))
    await asyncio.wait_for(worker.stop(), 30)
    events = (await rig.stores.lease.history(LeaseHistory(execution_id=run))).events
    assert (events[-1].name.value, events[-1].reason) == ("released", "draining")
