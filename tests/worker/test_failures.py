"""A failed step is done again when the attempt fails of it, however late its failure was kept."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, SyncContext
from flowfabric.contract.step import StepDone
from flowfabric.testing import Lab
from flowfabric.worker.journal import Journal

app = App("shop")
tries: list[str] = []


async def pay() -> str:
    tries.append("pay")
    if len(tries) == 1:
        raise ConnectionError("the bank does not answer")
    return "paid"


@app.task(retries=1, backoff="1s")
async def order(ctx: Context) -> str:
    """Begin something else after the failure, think better of it, and fail."""
    try:
        return await ctx.step("pay", pay)
    except StepFailed:
        noting = asyncio.ensure_future(ctx.step("note", tries.append, "note"))
        for _ in range(9):
            await asyncio.sleep(0)  # sleeps: until its failure is being kept
        noting.cancel()
        raise


@pytest.fixture
def flowfabric_app() -> App:
    tries.clear()
    return app


def test_a_failure_that_is_kept_slowly(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not arrive after it was forgotten, which would fail the next attempt, too."""
    store, forget, forgotten = Journal.store, Journal.forget, asyncio.Event()

    async def store_slowly(self: Journal, steps: Sequence[StepDone]) -> None:
        if any(step.outcome == "failed" for step in steps):
            with suppress(TimeoutError):
                await asyncio.wait_for(forgotten.wait(), 5)
        await store(self, steps)

    async def forget_slowly(self: Journal, names: Sequence[str]) -> None:
        await forget(self, names)
        forgotten.set()
        await asyncio.sleep(1)  # sleeps: by virtual time

    monkeypatch.setattr(Journal, "store", store_slowly)
    monkeypatch.setattr(Journal, "forget", forget_slowly)
    assert ff.submit(order).result() == "paid"
    assert tries == ["pay", "pay"]


@app.task
async def pay_or_bill(ctx: Context) -> str:
    try:
        way = await ctx.step("pay", pay)
    except StepFailed:
        way = "billed"
    if not ctx.is_resumed:
        await ctx.delay("1m")
    return way


@app.task
def pay_or_bill_plainly(ctx: SyncContext) -> str:
    try:
        way = ctx.step("pay", lambda: asyncio.run(pay()))
    except StepFailed:
        way = "billed"
    if not ctx.is_resumed:
        ctx.delay("1m")
    return way


@pytest.mark.parametrize("task", [pay_or_bill, pay_or_bill_plainly])
async def test_a_caught_failure_is_final_once_the_task_is_delayed(ff: Lab, task) -> None:
    """A full budget delays a task in this way every few seconds."""
    run = await ff.submit(task)
    assert (await run.result(), tries) == ("billed", ["pay"])


@app.task
async def write_bill() -> None:
    tries.append("bill")


async def never_bill() -> None:
    tries.append("bill")
    await asyncio.Event().wait()


def connect(ctx: Context | SyncContext) -> None:
    """Fail outside of steps at the first start after a wait, and at the next one."""
    if ctx.is_resumed or ctx.retry_count == 1:
        assert ctx.retry_count > 1, "the printer is away"


@app.task(retries=3, backoff="1s")
async def bills(ctx: Context, how: str) -> str:
    async def branch() -> str:
        try:
            return await ctx.step("pay", pay)
        except StepFailed:
            connect(ctx)
            match how:
                case "wait":
                    await ctx.sleep("bill", "1h")
                case "call":
                    await ctx.call(write_bill)
                case "cut":
                    with suppress(TimeoutError):
                        await asyncio.wait_for(ctx.step("bill", never_bill), 1)
                case _:
                    await ctx.step("bill", tries.append, "bill")
            return "billed"

    way = await (asyncio.create_task(branch()) if how in ("branch", "cut") else branch())
    await ctx.sleep("once more from the top", "1h")
    return way


@app.task(retries=3, backoff="1s")
def bills_plainly(ctx: SyncContext, how: str) -> str:
    try:
        return ctx.step("pay", lambda: asyncio.run(pay()))
    except StepFailed:
        connect(ctx)
        if how == "step":
            ctx.step("bill", tries.append, "bill")
    ctx.sleep("once more from the top", "1h")
    return "billed"


@pytest.mark.parametrize(
    ("task", "how"),
    [
        *((bills, how) for how in ("step", "wait", "call", "branch", "cut")),
        (bills_plainly, "step"),
        (bills_plainly, "wait"),
    ],
)
async def test_a_final_failure_outlasts_errors_on_the_way_to_its_fallback(ff: Lab, task, how: str) -> None:
    run = await ff.submit(task, how)
    assert (await run.result(), tries) == ("billed", ["pay"] if how == "wait" else ["pay", "bill"])


async def leak_a_cancel() -> None:
    """Await something that a library has cancelled, as connection pools do."""
    tries.append("leak")
    (connection := asyncio.get_running_loop().create_future()).cancel()
    await connection


@app.task
async def collects_a_leak(ctx: Context) -> str:
    (found,) = await asyncio.gather(ctx.step("fetch", leak_a_cancel), return_exceptions=True)
    await ctx.sleep("pause", "1m")
    return type(found).__name__


@app.task
async def meets_a_leak_after_a_group(ctx: Context) -> str:
    """Before Python 3.13 the group leaves a cancel of the task counted."""
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step("parse", int, "x"))
    with pytest.raises(StepFailed) as failed:
        await ctx.step("fetch", leak_a_cancel)
    return failed.typename


@pytest.mark.parametrize("task", [collects_a_leak, meets_a_leak_after_a_group])
async def test_a_cancel_from_inside_of_a_step_is_its_failure(ff: Lab, task) -> None:
    assert (await (await ff.submit(task)).result(), tries) == ("StepFailed", ["leak"])


@app.task
async def fetches(ctx: Context, is_large: bool) -> str:
    def fetch() -> object:
        tries.append("fetch")
        return "x" * 2_000_000 if is_large else object()

    try:
        await ctx.step("fetch", fetch)
    except PermanentError as error:
        await ctx.sleep("pause", "1m")
        return error.category
    return "kept"


@pytest.mark.parametrize(("is_large", "category"), [(True, "step_too_large"), (False, "step_encode_error")])
async def test_a_result_that_cannot_be_stored_is_a_final_failure(ff: Lab, is_large, category) -> None:
    assert (await (await ff.submit(fetches, is_large=is_large)).result(), tries) == (category, ["fetch"])


@app.task
async def retries_by_hand(ctx: Context) -> None:
    for _ in range(3):
        with suppress(Exception):
            await ctx.step("pay", pay)
            return


async def test_a_loop_that_swallows_a_reused_name_is_warned_of(ff: Lab) -> None:
    run = await ff.submit(retries_by_hand)
    await run.result()
    lines = await run.log()
    assert ["'pay' is used twice" in line for line in lines] == [True]


@app.task(retries=1)
async def cancels_by_a_failure(ctx: Context, after_s: int) -> None:
    async def fail() -> None:
        await ctx.step("read", asyncio.sleep, after_s)
        assert ctx.attempt

    async def both() -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
                group.create_task(ctx.step("slow", asyncio.sleep, 100))

    await asyncio.create_task(both())
    await ctx.step("pay", pay)


@pytest.mark.parametrize(("after_s", "warnings"), [(9, 0), (50, 1)])
async def test_a_long_wait_for_a_former_cancel_is_warned_of(ff: Lab, after_s: int, warnings: int) -> None:
    run = await ff.submit(cancels_by_a_failure, after_s)
    await run.result()
    lines = await run.log()
    assert sum(f"up to {after_s} s: it had cancelled 'slow'" in line for line in lines) == warnings
