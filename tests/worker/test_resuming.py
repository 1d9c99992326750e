"""`ctx.is_resumed` is true after the task's own pause, and never because a limit held the run back."""

from __future__ import annotations

import pytest

from flowfabric import App, Context
from flowfabric.backends import losses
from flowfabric.contract.budget import BudgetChange, BudgetCreate
from flowfabric.contract.lease import BY_LIMIT, LeaseHistory
from flowfabric.testing import Lab

app = App("resuming")
starts: list[tuple[int, bool]] = []


@pytest.fixture
def flowfabric_app() -> App:
    starts.clear()
    return app


@app.task(rate="1/m", retries=1, backoff="1s")
async def retried(ctx: Context) -> None:
    starts.append((ctx.attempt, ctx.is_resumed))
    if ctx.attempt == 0:
        raise ConnectionError
    if not ctx.is_resumed:
        await ctx.delay("1s")


@app.task(budget="tokens", estimate={"tokens": 20})
async def costly(ctx: Context) -> None:
    starts.append((ctx.attempt, ctx.is_resumed))
    if not ctx.is_resumed:
        await ctx.delay("1s")


async def held_back(ff: Lab, run) -> int:
    events = (await ff.backend.lease.history(LeaseHistory(execution_id=run.id))).events
    return sum(BY_LIMIT in (each.reason, each.actor) for each in events)


@pytest.mark.parametrize("leases_read", [0, 64])
async def test_a_retry_behind_a_rate(ff, monkeypatch, leases_read) -> None:
    """Also when the pause is older than the part of the history that is read first."""
    monkeypatch.setattr(losses, "_LEASES_READ", leases_read)
    run = await ff.submit(retried)
    for _ in range(10):
        await ff.advance(seconds=30)
    await run.result()
    assert await held_back(ff, run)
    assert starts == [(0, False), (1, False), (1, True)]


async def test_a_first_start_after_a_question_of_its_budget(ff) -> None:
    await ff.backend.budget.create(BudgetCreate(budget_id="tokens", hard={"tokens": 15}, on_hard_limit="ask"))
    run = await ff.submit(costly)
    await ff.advance(seconds=5)
    await ff.backend.budget.change(BudgetChange(budget_id="tokens", hard={"tokens": 80}))
    await run.approve()
    await ff.advance(seconds=5)
    await run.result()
    assert await held_back(ff, run)
    assert starts == [(0, False), (0, True)]
