"""A refund waits for its payment, also if that still runs in a called task, a stopping worker or a crowded one."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from functools import partial

import pytest
from structlog.testing import capture_logs

from flowfabric import App, Client, Context, StepFailed, SyncContext
from flowfabric.contract import limits
from flowfabric.contract.flow import FlowCancel
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.relations import CancellationPolicy
from flowfabric.contract.states import PublicState
from flowfabric.contract.worker import WorkerList
from flowfabric.worker import Worker, attempts, former_holders, unfinished
from tests.worker.rig import Rig, until

app = App("shop")
happened: list[str] = []
may_end = threading.Event()


@pytest.fixture(autouse=True)
def flowfabric_app(monkeypatch: pytest.MonkeyPatch) -> Iterator[App]:
    monkeypatch.setattr(former_holders, "HEARD_WITHIN_MS", 0)
    monkeypatch.setattr(former_holders, "LOOK_AGAIN_S", 0.1)
    monkeypatch.setattr(unfinished, "LOOK_EVERY_S", 0.05)
    happened.clear()
    may_end.clear()
    yield app
    may_end.set()


def pay() -> None:
    happened.append("begun")
    may_end.wait(60)
    happened.append("paid")


async def refund() -> None:
    happened.append("refunded")


@app.task
def charge(_: int = 0) -> None:
    pay()


@app.task
async def charge_briefly(ctx: Context) -> None:
    await ctx.using(timeout=0.5).step("pay", pay)


@app.task
async def charge_in_a_branch(ctx: Context) -> None:
    async def pay_async() -> None:
        await asyncio.to_thread(pay)

    await next(asyncio.as_completed([ctx.step("pay", pay_async)]))


@app.task
async def delegate(ctx: Context) -> None:
    await ctx.map(charge, [1])


@app.task
async def order(ctx: Context, task: str) -> None:
    await ctx.undo(task, refund)
    await ctx.call(app.find(task))


@app.task
def order_itself(ctx: SyncContext) -> None:
    ctx.undo("pay", refund)
    ctx.step("pay", pay)


async def expect_waiting(rig: Rig, *runs: ExecutionId) -> None:
    """Let the payments end once all undoings have found them running."""

    async def has_looked(run: ExecutionId) -> bool:
        undoing = (await rig.describe(run)).undoing
        progress = undoing and undoing.execution_id and (await rig.describe(undoing.execution_id)).progress
        return "refunded" in happened or bool(progress and "still runs" in progress.message)

    for run in runs:
        await until(partial(has_looked, run))
    may_end.set()
    for run in runs:
        await rig.undoer(run, PublicState.COMPLETED)
    assert happened == [each for each in ("begun", "paid", "refunded") for _ in runs]


@pytest.mark.parametrize("task", ["charge", "charge_briefly", "charge_in_a_branch", "delegate"])
async def test_a_called_task_without_undo_functions(rig: Rig, task: str) -> None:
    async with Worker(rig.stores, app, lease_ttl="2s"):
        run = await rig.submit(order, task=task)
        await until(lambda: bool(happened))
        if task != "charge_briefly":
            await Client(rig.stores).run(run).cancel()
        await expect_waiting(rig, run)


@app.task
async def books(ctx: Context) -> None:
    await ctx.undo("book", refund)


@app.task
async def gives_up_paying(ctx: Context, deed: str) -> None:
    if deed in ("own", "earlier"):
        await ctx.undo("book", refund)
    elif deed in ("called", "called earlier"):
        await ctx.call(books)
    elif deed == "submitted":
        await (await ctx.submit(books)).result()
    if deed.endswith("earlier"):
        await ctx.begin_anew(deed="none")
    if deed == "later":
        with contextlib.suppress(StepFailed):
            await ctx.using(timeout=0.1).step("pay", pay)
        await ctx.sleep("a moment", 0.2)
        await ctx.undo("pay", refund)
        raise ValueError("sold out")
    await ctx.using(timeout=0.1).step("pay", pay)


@pytest.mark.parametrize("deed", ["own", "earlier", "called", "called earlier", "submitted", "later"])
async def test_a_run_fails_beside_its_step_wherever_its_undo_functions_are(
    rig: Rig, deed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unfinished, "LOOK_EVERY_S", 60)  # only the report lists it
    async with Worker(rig.stores, app, lease_ttl="2s"):
        run = await rig.submit(gives_up_paying, deed=deed)
        await rig.until_state(run, PublicState.FAILED)
        (entry,) = (await rig.stores.worker.list(WorkerList())).workers
        may_end.set()
        assert entry.unfinished == (run,)


async def test_a_worker_that_stops(rig: Rig) -> None:
    with capture_logs() as lines:
        async with Worker(rig.stores, app, lease_ttl="2s") as first:
            run = await rig.submit(order_itself)
            await until(lambda: bool(happened))
            await Client(rig.stores).run(run).cancel()
            async with Worker(rig.stores, app, lease_ttl="2s"):
                stopping = asyncio.create_task(first.stop())
                await until(lambda: stopping.done() or "worker_waits_for_unfinished" in str(lines))
                await expect_waiting(rig, run)
                await stopping


@app.task
async def order_in_a_thread(ctx: Context) -> None:
    await ctx.undo("pay", refund)
    await ctx.step("pay", pay)


async def test_a_worker_that_hands_a_run_back_beside_its_step(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run may be cancelled and undone as soon as it is released."""
    listed, report = [], attempts.report

    async def look_first(*args):
        listed.extend(each.unfinished for each in (await rig.stores.worker.list(WorkerList())).workers)
        may_end.set()
        return await report(*args)

    monkeypatch.setattr(attempts, "report", look_first)
    async with Worker(rig.stores, app, lease_ttl="2s", drain_timeout=0):
        run = await rig.submit(order_in_a_thread)
        await until(lambda: bool(happened))
    assert listed == [(run,)]


@pytest.mark.parametrize(
    "capabilities",
    [["x" * (limits.CAPABILITY_BYTES_MAX - 160)], [f"c{n}" for n in range(limits.CAPABILITY_TOKENS_MAX - 4)]],
    ids=["bytes", "tokens"],
)
async def test_more_runs_than_a_registration_has_room_for(rig: Rig, capabilities: list[str]) -> None:
    async def counts_all() -> bool:
        (worker,) = (await rig.stores.worker.list(WorkerList())).workers
        return (worker.stuck, len(worker.unfinished), worker.more_unfinished) == (4, 1, 3)

    async with Worker(rig.stores, app, lease_ttl="2s", capabilities=capabilities):
        runs = [await rig.submit(order_itself) for _ in range(4)]
        await until(lambda: len(happened) == len(runs))
        for run in runs:
            await Client(rig.stores).run(run).cancel()
        await until(counts_all)
        await expect_waiting(rig, *runs)


@app.task
async def archive() -> None:
    await asyncio.Event().wait()


@app.task
async def start_archive(ctx: Context) -> None:
    await ctx.submit(archive)


@app.task
async def fails_later(ctx: Context) -> None:
    await ctx.undo("start_archive", refund)
    await ctx.call(start_archive)
    await ctx.sleep("a while", 1)
    raise ValueError("sold out")


def test_not_a_task_that_outlives_its_submitter(ff) -> None:
    ff.submit(fails_later)
    ff.advance(seconds=2)
    assert happened == ["refunded"]


@app.task
async def registers_late(ctx: Context) -> None:
    await ctx.step("book", asyncio.sleep, 10)
    await ctx.undo("book", refund)


@app.task
async def passes_on(ctx: Context) -> None:
    await ctx.call(registers_late)


async def test_a_task_that_registers_after_its_callers_undoing(ff) -> None:
    """Its workflow lets it finish, and an operator cancels the undoing that waits for it. No other one stays due."""
    flow = await ff.client.submit(app.workflow("orders").add(order, task="passes_on"))
    await ff.advance(seconds=1)
    await ff.backend.flow.cancel(
        FlowCancel(flow_id=flow.id, cancellation_policy=CancellationPolicy.CANCEL_PENDING)
    )
    await ff.advance(seconds=1)
    (run,) = (await Rig(ff.backend).members(flow.id)).values()
    undoing = (await ff.client.run(run).describe()).undoing.execution_id
    assert happened == []
    await ff.client.run(undoing).cancel()
    await ff.advance(minutes=1)
    assert happened == ["refunded"]
    assert (await ff.client.run(run).describe()).undoing.execution_id == undoing
