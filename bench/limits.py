"""Work with limits: draining it, reporting on one hot budget, and how soon a freed slot is taken."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from bench.drain import FILL_BATCH, KIND, LANE, Work, claim_command, fill, payload, run_slots
from bench.stores import place
from flowfabric.backends import connect
from flowfabric.contract.backend import Backend
from flowfabric.contract.budget import BudgetCreate, BudgetSpend
from flowfabric.contract.execution import ExecutionComplete, ExecutionCreate, ExecutionCreateMany
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.policies import ExecutionPolicy

BUDGET: Final = "bench"
PLENTY: Final = 10**12
WAITS_MS: Final = 20_000


def limited(most: int) -> ExecutionPolicy:
    """Make the policy of work with one quota and one budget."""
    return ExecutionPolicy(
        quota=KindQuota(max_running=most), budget_ids=(BUDGET,), estimate={"tokens": 1_000}
    )


async def create_budget(backend: Backend) -> None:
    """Create a budget that is never spent."""
    await backend.budget.create(BudgetCreate(budget_id=BUDGET, hard={"tokens": PLENTY}))


async def fill_limited(backend: Backend, count: int, size: int, most: int) -> None:
    """Create executions with one quota and one budget."""
    await create_budget(backend)
    one = ExecutionCreate(kind=KIND, lane=LANE, input=payload(size), policy=limited(most))
    for start in range(0, count, FILL_BATCH):
        batch = (one,) * min(FILL_BATCH, count - start)
        await backend.execution.create_many(ExecutionCreateMany(executions=batch))


async def drain_limited(store: str, tasks: int, slots: int, size: int, most: int) -> dict[str, Any]:
    """As `drain`, with a budget and a quota on everything, which have room for all slots."""
    async with place(store) as where:
        backend = await connect(where.url)
        await fill_limited(backend, tasks, size, 4 * slots)
        work = Work(tasks)
        meter = where.meter().start()
        await run_slots(backend, work, slots, most, size)
        meter.stop()
        await backend.close()
    return meter.figures(tasks, empty_claims=work.empty)


async def report_usage(store: str, reports: int, callers: int) -> dict[str, Any]:
    """Report usage on one budget from several running executions."""
    async with place(store) as where:
        backend = await connect(where.url)
        await fill_limited(backend, callers, 64, callers)
        leases = (await backend.lease.claim(claim_command(0, callers))).leases
        left = reports

        async def reporter(number: int) -> None:
            nonlocal left
            lease = leases[number % len(leases)]
            while left > 0:
                left -= 1
                command = BudgetSpend(
                    execution_id=lease.execution_id,
                    fence=lease.fence,
                    usage={"tokens": 7},
                    report_id=str(left),
                )
                await backend.budget.spend(command)

        meter = where.meter().start()
        await asyncio.gather(*map(reporter, range(callers)))
        meter.stop()
        await backend.close()
    return meter.figures(reports)


async def freed_slot(store: str, tries: int) -> dict[str, Any]:
    """Measure from a completion to the start of the next one at a full quota, and from a submit to its start."""
    async with place(store) as where:
        backend = await connect(where.url)
        submitted: list[float] = []
        for number in range(tries):
            waiting = asyncio.create_task(backend.lease.claim(claim_command(number, wait_ms=WAITS_MS)))
            await asyncio.sleep(0.01)
            began = time.perf_counter()
            await fill(backend, 1, 64)
            (lease,) = (await waiting).leases
            submitted.append(time.perf_counter() - began)
            await backend.execution.complete(
                ExecutionComplete(execution_id=lease.execution_id, fence=lease.fence)
            )
        await fill_limited(backend, tries + 1, 64, 1)
        freed: list[float] = []
        (lease,) = (await backend.lease.claim(claim_command(0))).leases
        for number in range(tries):
            waiting = asyncio.create_task(backend.lease.claim(claim_command(number, wait_ms=WAITS_MS)))
            await asyncio.sleep(0.02)
            began = time.perf_counter()
            done = ExecutionComplete(execution_id=lease.execution_id, fence=lease.fence)
            ending = asyncio.create_task(backend.execution.complete(done))
            (lease,) = (await waiting).leases
            freed.append(time.perf_counter() - began)
            await ending
        await backend.close()
    return {
        "freed_ms": sorted(freed)[tries // 2] * 1_000,
        "submitted_ms": sorted(submitted)[tries // 2] * 1_000,
    }
