"""A bulk rerun repeats no work that another run has done. A bulk cancel starts none, and stops no refund."""

from __future__ import annotations

from contextlib import suppress

import pytest

from flowfabric import App, Context, StepFailed
from flowfabric.contract.execution import ExecutionChangeMany
from flowfabric.contract.paging import pages
from flowfabric.contract.states import PublicState

app = App("payments")
paid: list[str] = []
down: set[str] = set()


@app.task
async def pay(ctx: Context, bank: str) -> str:
    if bank == "slow":
        await ctx.sleep("clearing", "1h")
    if bank in down:
        raise ConnectionError(bank)
    paid.append(bank)
    return bank


def race(*banks):
    flow = app.workflow("race")
    return flow.first([flow.add(pay.using(name=bank), bank) for bank in banks])


CALLS = {
    "call": lambda ctx, bank: ctx.call(pay, bank),
    "map": lambda ctx, bank: ctx.map(pay, [bank]),
    "workflow": lambda ctx, bank: ctx.call(app.workflow("one").add(pay, bank)),
    "race": lambda ctx, bank: ctx.call(race(bank, "third")),
}


@app.task(keep="30s")
async def falls_back(ctx: Context, how: str, bank: str = "first") -> None:
    with suppress(StepFailed):
        await CALLS[how](ctx, bank)
    await CALLS[how](ctx, "second")
    await ctx.wait_for_signal("shipped")


@app.task(retries=1, backoff="1s")
async def retries(ctx: Context, how: str) -> None:
    await CALLS[how](ctx, "second" if ctx.retry_count else "first")
    await ctx.wait_for_signal("shipped")


@app.task
async def fails(ctx: Context, how: str) -> None:
    await CALLS[how](ctx, "first")


@app.task
async def pays_both(ctx: Context) -> list[str]:
    return await ctx.map(pay, ["first", "slow"], return_exceptions=True)


@app.task
async def submits(ctx: Context) -> None:
    await ctx.submit(pay, "first")
    await ctx.wait_for_signal("shipped")


@app.task
async def submits_otherwise(ctx: Context) -> None:
    await ctx.submit(pay, "slow" if down else "second")
    await ctx.wait_for_signal("shipped")


async def refund() -> None:
    if down:
        raise ConnectionError("the bank is closed")
    paid.append("back")


@app.task
async def books(ctx: Context) -> None:
    await ctx.undo("pay", refund)
    await ctx.step("pay", paid.append, "second")


@app.task
async def refunds(ctx: Context) -> None:
    await ctx.call(books)
    await ctx.wait_for_signal("shipped")


@pytest.fixture
def flowfabric_app():
    paid.clear()
    down.update(("first", "third"))
    return app


async def recover(ff, **filters):
    """End the outage, and rerun all runs without success."""
    await ff.advance(minutes=1)
    down.clear()
    command = ExecutionChangeMany(action="replay", namespace="default", **filters)
    changed = await ff.client.stores.execution.change_many(command)
    await ff.advance(hours=2)
    return changed


@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize("task", [falls_back, retries], ids=lambda task: task.name)
async def test_a_caller_has_paid_otherwise(ff, task, how) -> None:
    await ff.submit(task, how)
    changed = await recover(ff)
    assert paid == ["second"]
    assert changed.changed == 0 and "failure_handled" in changed.refused


@pytest.mark.parametrize("how", CALLS)
async def test_retention_has_removed_such_a_caller(ff, how) -> None:
    await (await ff.submit(falls_back, how)).signal("shipped", None)
    changed = await recover(ff)
    assert paid == ["second"] and "failure_handled" in changed.refused


@pytest.mark.parametrize("loser", ["first", "slow"], ids=["failed", "cancelled"])
async def test_a_race_is_won(ff, loser) -> None:
    await ff.submit(race(loser, "second"))
    changed = await recover(ff)
    assert (paid, changed.refused) == (["second"], {"failure_handled": 1})


@pytest.mark.parametrize("how", ["call", "map", "workflow"])
async def test_a_failed_caller_reruns_its_call(ff, how) -> None:
    run = await ff.submit(fails, how)
    await recover(ff)
    assert (await run.state, paid) == ("completed", ["first"])


async def test_a_member_of_a_call_under_way_is_rerun(ff) -> None:
    run = await ff.submit(pays_both)
    await recover(ff)
    assert await run.result() == paid == ["first", "slow"]


async def test_a_member_that_may_fail_is_rerun(ff) -> None:
    await ff.submit(app.workflow("both").map(pay, ["first", "second"], return_exceptions=True))
    await recover(ff)
    assert paid == ["second", "first"]


async def test_a_submitted_task_is_rerun(ff) -> None:
    await ff.submit(submits)
    await recover(ff)
    assert paid == ["first"]


async def test_a_failed_undoing_is_rerun(ff) -> None:
    await (await ff.submit(refunds)).cancel()
    await ff.advance(days=1)
    await recover(ff, states=(PublicState.FAILED,))
    assert paid == ["second", "back"]


async def test_a_submitter_has_paid_otherwise(ff) -> None:
    run = await ff.submit(submits_otherwise)
    await run.cancel()
    down.clear()
    await ff.client.run(run.id).rerun()
    await recover(ff)
    assert paid == ["second"]


@pytest.mark.parametrize(("tag", "refunded"), [(None, ["back"]), ("flow.undoes", [])])
async def test_a_second_cancel_stops_undoings_only_by_their_tag(ff, tag, refunded) -> None:
    await ff.submit(refunds)
    for each in (None, tag):
        command = ExecutionChangeMany(action="cancel", namespace="default", tag=each)
        changed = await ff.client.stores.execution.change_many(command)
        await ff.advance(seconds=1)
    assert changed.refused.get("undoing_under_way") == (None if tag else 2)
    down.clear()
    await ff.advance(days=1)
    assert paid == ["second", *refunded]


@pytest.mark.parametrize("how", CALLS)
async def test_a_cancel_starts_no_fallback(ff, how) -> None:
    runs = [await ff.submit(falls_back, how, "slow") for _ in range(3)]
    command = ExecutionChangeMany(action="cancel", namespace="default", limit=1)
    async for page in pages(ff.client.stores.execution.change_many, command):
        assert page.changed == page.matched
        await ff.advance(seconds=1)
    assert (paid, [await run.state for run in runs]) == ([], ["cancelled"] * 3)


async def test_a_rerun_of_completed_runs_refunds_nothing_again(ff) -> None:
    down.clear()
    await (await ff.submit(refunds)).cancel()
    await recover(ff, state=PublicState.COMPLETED)
    assert paid == ["second", "back"]
