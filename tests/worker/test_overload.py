"""A call that finds no connection has no answer: it loses nothing, and nothing is concluded from it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Context
from flowfabric.backends.renewing import renew_all
from flowfabric.contract import limits
from flowfabric.contract.budget import BudgetCreate
from flowfabric.contract.errors import OutcomeUnknown, Refused
from flowfabric.contract.execution import ExecutionCreate, ExecutionCreateMany, ExecutionList
from flowfabric.contract.flow import FlowCancel
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import PublicState
from flowfabric.contract.transient import TRANSIENT
from flowfabric.worker.history import read_history

app = App("overload")
pytestmark = pytest.mark.parametrize("error", [*TRANSIENT, OutcomeUnknown])


@pytest.fixture
def flowfabric_app() -> App:
    return app


def fail(store, verb: str, error: type[Exception], times: int = 1) -> None:
    """Fail the next calls of an operation. One with an unknown outcome is carried out."""
    operation, failures = getattr(store, verb), [error] * times

    async def failing(command):
        if not failures:
            return await operation(command)
        if failures.pop() is OutcomeUnknown:
            with suppress(Refused):
                await operation(command)
        raise error

    setattr(store, verb, failing)


@app.task
async def talk(ctx: Context, seconds: int = 0) -> None:
    ctx.log.info("before")
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    await ctx.sleep("rest", 60)
    ctx.log.info("after")


@app.task
async def caller(ctx: Context) -> None:
    await ctx.call(talk)


@pytest.mark.parametrize("seconds", [0, 5], ids=["at the end", "meanwhile"])
async def test_log_lines_are_stored_once(ff, error, seconds) -> None:
    fail(ff.backend.attempt, "write_log", error, 2)
    fail(ff.backend.attempt, "read_log", error)
    run = await ff.submit(talk, seconds=seconds)
    await run.result()
    assert [line.text async for line in ff.client.run(run.id).log()] == ["before", "after"]


async def test_the_key_of_a_workflow_is_not_taken_for_unused(ff, error) -> None:
    part = app.workflow("talks").add(talk)
    await ff.client.submit(part, idempotency_key="key")
    await ff.advance(days=2)
    second = await ff.client.submit(part, idempotency_key="key")
    fail(ff.backend.execution, "read_info", error, 2)
    with pytest.raises(error):
        await ff.client.submit(part, idempotency_key="key")
    assert (await ff.client.submit(part, idempotency_key="key")).id == second.id


async def test_calls_are_not_taken_for_absent(ff, error) -> None:
    run = await ff.submit(caller)
    fail(ff.backend.flow, "list_members", error, 2)
    with pytest.raises(error):
        await anext(ff.client.run(run.id).log(follow=False))
    with pytest.raises(error):
        await read_history(ff.backend, run.id, ff.clock.now_ms())


async def test_a_lease_is_not_taken_for_lost(ff, error) -> None:
    await ff.client.submit(talk)
    claimed = await ff.backend.lease.claim(LeaseClaim(worker_id="w", worker_instance="w", lanes=("default",)))
    fail(ff.backend.lease, "renew", error)
    with pytest.raises(error):
        await renew_all(claimed.leases, ff.backend.lease.renew)


async def test_a_batch_reports_the_runs_that_it_has_created(ff, error) -> None:
    def create(data: bytes) -> ExecutionCreate:
        return ExecutionCreate(kind="k", idempotency_key="key", input=Payload(data))

    store = ff.backend.execution
    await store.create(create(b'{"a":1,"b":2}'))
    fail(store, "read_context", error)
    batch = ExecutionCreateMany(executions=(ExecutionCreate(kind="k"), create(b'{"b":2,"a":1}')))
    new, repeated = (await store.create_many(batch)).results
    assert await ff.client.run(new.execution_id).state() == "waiting"
    assert (repeated.code, repeated.retryable) == (error.code, True)


async def test_a_schedule_is_late_by_seconds_only(ff, error) -> None:
    await ff.advance()
    await ff.client.schedules.set(talk, "1h", name="talks")
    due_s = (await ff.client.schedules.describe("talks")).next_at_ms[0] / 1_000
    fail(ff.backend.execution, "create", error)
    await ff.advance(seconds=due_s - ff.now() + 5)
    assert (
        await ff.backend.execution.list(ExecutionList(kind="talk", state=PublicState.SUSPENDED))
    ).executions


@app.task(budget="tokens")
async def spend(ctx: Context, count: int) -> None:
    await asyncio.gather(*(ctx.step(f"ask {n}", ctx.usage.report, tokens=1) for n in range(count)))


async def test_a_repeated_report_counts_once_among_many(ff, error) -> None:
    await ff.backend.budget.create(BudgetCreate(budget_id="tokens", hard={"tokens": 1_000}))
    fail(ff.backend.budget, "spend", error, 10)
    count = 2 * limits.REPORTS_REMEMBERED + 5
    await (await ff.submit(spend, count=count)).result()
    assert [each.used for each in await ff.client.budgets.list()] == [{"tokens": count}]


@app.task
async def late_caller(ctx: Context) -> None:
    await asyncio.sleep(1)  # sleeps: by virtual time
    await ctx.call(talk)


async def test_a_member_that_may_not_call_gives_its_lease_back(ff, error) -> None:
    call = ff.backend.flow.call

    async def cancel_first(command):
        await ff.backend.flow.cancel(FlowCancel(flow_id=run.id, cancellation_policy="cancel_pending"))
        return await call(command)

    ff.backend.flow.call = cancel_first
    fail(ff.backend.lease, "release", error, 2)
    run = await ff.client.submit(app.workflow("late").add(late_caller))
    await ff.advance(seconds=3)
    assert [each.public_state async for each in ff.client.list(task="late_caller")] == ["cancelled"]
