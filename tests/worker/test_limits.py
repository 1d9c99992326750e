"""Tasks with limits, run by workers."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import string
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from flowfabric import Client
from flowfabric.contract.backend import Backend
from flowfabric.contract.budget import BudgetById, BudgetChange, BudgetCreate, BudgetList
from flowfabric.contract.execution import ExecutionCancel, ResultCompleted, ResultFailed
from flowfabric.contract.payloads import Payload
from flowfabric.contract.quota import QuotaById
from flowfabric.contract.signal import SignalDecide
from flowfabric.contract.states import CancelSource, FailureClass, PublicState
from flowfabric.contract.suspension import WaitpointList
from flowfabric.deadlines import within
from flowfabric.worker import App, Context, SyncContext, Worker
from tests.worker.rig import PATIENCE_S, Rig, until

app = App("limits")
running: Counter[str] = Counter()
most: Counter[str] = Counter()


async def _run(name: str) -> None:
    running[name] += 1
    most[name] = max(most[name], running[name])
    await asyncio.sleep(0.02)
    running[name] -= 1


@app.task(max_running=3)
async def capped(number: int) -> None:
    await _run("capped")


@app.task(max_running=1, per="tenant")
async def per_tenant(tenant: str) -> None:
    await _run(f"tenant {tenant}")


@app.task
async def free(number: int) -> None:
    await _run("free")


async def test_caps_hold_over_workers(backend: Backend, rig: Rig) -> None:
    """Two workers never run more of a task than its cap, per value of an argument if it says so, and all get done."""
    most.clear()
    async with Worker(backend, app, concurrency=8), Worker(backend, app, concurrency=8):
        submitted = [await rig.submit(capped, number=number) for number in range(20)]
        submitted += [await rig.submit(per_tenant, tenant="ab"[number % 2]) for number in range(12)]
        submitted += [await rig.submit(free, number=number) for number in range(10)]
        results = await asyncio.gather(*(rig.result(each) for each in submitted))
    assert all(isinstance(result, ResultCompleted) for result in results)
    assert (most["capped"], most["tenant a"], most["tenant b"]) == (3, 1, 1)


@app.task(budget="tokens", estimate={"tokens": 10})
async def spends(ctx: Context, tokens: int, extra: int = 0) -> tuple[str, ...]:
    passed = await ctx.usage.report(tokens=tokens)
    if extra:
        async with ctx.reserve(tokens=extra) as usage:
            passed += await usage.report(tokens=extra - 1)
    return passed


@app.task(budget="tokens")
def spends_in_thread(ctx: SyncContext, tokens: int, extra: int = 0) -> tuple[str, ...]:
    passed = ctx.report_usage(tokens=tokens)
    if extra:
        with ctx.reserve(tokens=extra) as usage:
            passed += usage.report(tokens=extra - 1)
    return passed


@app.task(max_running=9)
async def told_to_wait(ctx: Context) -> None:
    await ctx.back_off("1h")


async def test_handlers_report_what_they_use(backend: Backend, rig: Rig) -> None:
    """Usage counts, soft limits are told, and what was kept back and not used is there for the next one."""
    create = BudgetCreate(budget_id="tokens", hard={"tokens": 100}, soft={"tokens": 20}, on_hard_limit="fail")
    await backend.budget.create(create)
    async with Worker(backend, app, concurrency=2):
        first = await rig.run(spends, tokens=10, extra=30)
        assert isinstance(first, ResultCompleted) and first.result == Payload(b'["tokens.tokens"]')
        assert isinstance(await rig.run(spends_in_thread, tokens=5, extra=7), ResultCompleted)
        status = await backend.budget.describe(BudgetById(budget_id="tokens"))
        assert (status.used, status.reserved) == ({"tokens": 50}, {"tokens": 0})
        failed = await rig.run(spends, tokens=51, extra=1)
        assert isinstance(failed, ResultFailed)
        assert (failed.category, failed.failure_class) == ("budget_exhausted", FailureClass.PERMANENT)


@app.task(estimate={"tokens": 9})
async def frugal(ctx: Context, tokens: int) -> int:
    await ctx.usage.report(tokens=tokens)
    return tokens


async def test_one_run_and_one_flow_have_limits_of_their_own(backend: Backend, rig: Rig) -> None:
    """A run spends from the budget that it is submitted with, and all parts of a flow from that of the flow."""
    for name in ("run", "flow"):
        await backend.budget.create(BudgetCreate(budget_id=name, hard={"tokens": 100}))
    client = Client(backend)
    flow = app.flow("thrifty", budget="flow")
    last = flow.add(frugal, tokens=flow.add(frugal, tokens=5).result)
    async with Worker(backend, app, concurrency=2):
        run = await client.submit(frugal.using(budget="run", estimate={"tokens": 3}), tokens=3)
        assert await run.result(timeout=PATIENCE_S) == 3
        assert await (await client.submit(last)).result(timeout=PATIENCE_S) == 5
    used = [each.used for each in (await backend.budget.list(BudgetList())).budgets]
    assert used == [{"tokens": 10}, {"tokens": 3}]


async def test_a_provider_is_left_alone(backend: Backend, rig: Rig) -> None:
    """What one handler learns from a provider closes the quota for everybody."""
    async with Worker(backend, app, concurrency=2):
        assert isinstance(await rig.run(told_to_wait), ResultCompleted)
        status = await backend.quota.describe(QuotaById(quota_id="kind:told_to_wait"))
    assert status.closed_until_ms is not None


async def test_a_person_raises_the_limit(backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who needs more than there is asks a person, holds nothing meanwhile, and goes on once the limit is raised."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    await backend.budget.create(BudgetCreate(budget_id="tokens", hard={"tokens": 15}, on_hard_limit="ask"))
    async with Worker(backend, app, concurrency=2):
        execution_id = await rig.submit(spends, tokens=20, extra=2)
        await rig.until_state(execution_id, PublicState.SUSPENDED)
        status = await backend.budget.describe(BudgetById(budget_id="tokens"))
        assert (status.used, status.reserved) == ({"tokens": 20}, {"tokens": 0})
        await backend.budget.change(BudgetChange(budget_id="tokens", hard={"tokens": 80}))
        (waitpoint,) = (
            await backend.suspension.list_waitpoints(WaitpointList(execution_id=execution_id))
        ).waitpoints
        decide = SignalDecide(
            execution_id=execution_id,
            waitpoint_id=waitpoint.waitpoint_id,
            name="approved",
            digest=waitpoint.digest,
        )
        await backend.signal.decide(decide)
        assert isinstance(await rig.result(execution_id), ResultCompleted)


@app.task(budget="tokens")
async def spends_in_steps(ctx: Context) -> int:
    """Report what steps used where it was used."""

    async def work(number: int) -> int:
        paid.append(number)
        await ctx.usage.report(tokens=20)
        return number

    return sum([await ctx.step(f"part {number}", work, number) for number in range(2)])


@app.task(budget="tokens")
def spends_in_plain_steps(ctx: SyncContext) -> int:
    def work(number: int) -> int:
        paid.append(number)
        ctx.report_usage(tokens=20)
        return number

    return sum(ctx.step(f"part {number}", work, number) for number in range(2))


paid: list[int] = []


@pytest.mark.parametrize("task", [spends_in_steps, spends_in_plain_steps])
@pytest.mark.parametrize("on_hard_limit", ["wait", "fail", "ask"])
async def test_what_a_step_has_cost_is_paid_once(
    backend: Backend, rig: Rig, monkeypatch: pytest.MonkeyPatch, on_hard_limit: Any, task: Any
) -> None:
    """A step that passes the limit counts and stays done; the next one does not begin before there is room."""
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    paid.clear()
    create = BudgetCreate(budget_id="tokens", hard={"tokens": 15}, on_hard_limit=on_hard_limit)
    await backend.budget.create(create)
    async with Worker(backend, app, concurrency=2):
        execution_id = await rig.submit(task)
        states = {"wait": PublicState.DELAYED, "fail": PublicState.FAILED, "ask": PublicState.SUSPENDED}
        await rig.until_state(execution_id, states[on_hard_limit])
        status = await backend.budget.describe(BudgetById(budget_id="tokens"))
        assert (status.used, paid) == ({"tokens": 20}, [0])
        await backend.budget.change(BudgetChange(budget_id="tokens", hard={"tokens": 50}))
        if on_hard_limit == "fail":
            return
        if on_hard_limit == "ask":
            assert await rig.answer(execution_id, "budget tokens (1)", name="approved")
        assert isinstance(await rig.result(execution_id), ResultCompleted)
        assert paid == [0, 1]


by_default = App("by_default")


@by_default.task(max_running=1, per="tenant")
async def leaves_it_out(number: int, tenant: str = "a") -> None:
    await _run(f"default {tenant}")


async def has_many(**_: object) -> None:
    await _run("default a")


has_many.__signature__ = inspect.Signature(
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default="a")
    for name in ("number", *string.ascii_lowercase, "tenant")
)
has_many = by_default.task(max_running=1, per="tenant")(has_many)


@pytest.mark.parametrize("task", [leaves_it_out, has_many])
async def test_a_default_counts_as_the_value(backend: Backend, rig: Rig, task) -> None:
    """Runs that leave an argument at its default count with those that are given the same value."""
    most.clear()
    async with Worker(backend, by_default, concurrency=8):
        submitted = [await rig.submit(task.name, b'{"number": 1}') for _ in range(3)]
        submitted += [await rig.submit(task, number=2, tenant="a") for _ in range(3)]
        await asyncio.gather(*map(rig.result, submitted))
    assert most["default a"] == 1


alone = App("alone")
now_running: list[str] = []
overlaps: list[tuple[str, ...]] = []


@contextlib.contextmanager
def noted(run: str) -> Iterator[None]:
    """Note who runs beside whom."""
    now_running.append(run)
    if len(now_running) > 1:
        overlaps.append(tuple(now_running))
    try:
        yield
    finally:
        now_running.remove(run)


@alone.task(max_running=1)
async def cleans_up(run: str) -> None:
    with noted(run):
        try:
            await asyncio.sleep(0 if run == "next" else 60)
        finally:
            await asyncio.sleep(0.2)  # sleeps: cleaning up takes a while


@alone.task(max_running=1)
async def goes_on(run: str) -> None:
    with noted(run):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0 if run == "next" else 60)
        await asyncio.sleep(0.2)  # sleeps: it heeds no cancel


@alone.task(max_running=1)
def in_thread(ctx: SyncContext, run: str) -> None:
    with noted(run):
        while run != "next" and not ctx.is_cancelled:
            time.sleep(0.005)  # sleeps: nothing wakes a thread
        time.sleep(0.2)  # sleeps: nor is it interrupted


@alone.task(max_running=1)
async def in_step(ctx: Context, run: str) -> None:
    def work() -> None:
        with noted(run):
            time.sleep(0.5)  # sleeps: the step goes on after its task was cancelled

    await ctx.step("work", work)


@alone.task(max_running=1, timeout="300ms")
def takes_too_long(run: str) -> None:
    with noted(run):
        time.sleep(0 if run == "next" else 0.8)  # sleeps: past its time limit


@pytest.mark.parametrize("task", [cleans_up, goes_on, in_thread, in_step, takes_too_long])
async def test_the_next_one_starts_when_the_task_has_stopped(backend: Backend, rig: Rig, task: Any) -> None:
    """A slot is free as soon as a cancelled task has really stopped, and not before."""
    now_running.clear()
    overlaps.clear()
    async with Worker(backend, alone):
        first = await rig.submit(task, run="first")
        await until(lambda: now_running == ["first"])
        following = await rig.submit(task, run="next")
        if task is not takes_too_long:
            await backend.execution.cancel(
                ExecutionCancel(execution_id=first, source=CancelSource.OPERATOR_OVERRIDE)
            )
        async with within(PATIENCE_S / 4):  # its lease would last for half a minute
            assert isinstance(await rig.result(following), ResultCompleted)
    assert not overlaps
