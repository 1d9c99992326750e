"""Runs that wait and go on: how soon a signal has a handler running again, what many that wait cost, steps a second.

Handlers run in a worker of the SDK in this process, with the store opened directly.
"""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from bench.drain import KIND, LANE, claim_command, fill
from bench.measure import percentile, process_cpu_s
from bench.processes import Serving, serving
from bench.stores import Place, place
from flowfabric.backends import connect
from flowfabric.contract.backend import Backend
from flowfabric.contract.conditions import Single
from flowfabric.contract.execution import ExecutionCreate, ExecutionCreateMany, ExecutionReadState
from flowfabric.contract.ids import ExecutionId, Kind
from flowfabric.contract.lease import Lease
from flowfabric.contract.payloads import Payload
from flowfabric.contract.signal import SignalDecide
from flowfabric.contract.states import PublicState
from flowfabric.contract.suspension import Suspend, WaitpointList
from flowfabric.contract.waitpoint_tokens import keep_secret
from flowfabric.worker import App, Context, Worker

PAUSE_S: Final = 0.01
CLAIMED_AT_ONCE: Final = 64
SETTLE_S: Final = 5.0
SLOTS: Final = 16
AHEAD_S: Final = 0.3
MONTH_MS: Final = 30 * 86_400_000


async def resume(store: str, count: int) -> dict[str, Any]:
    """Submit a task that waits for a signal, and send it, one after the other; time how soon the handler runs."""
    keep_secret(None)
    app = App("bench")
    ran: asyncio.Queue[float] = asyncio.Queue()

    @app.task(name=KIND, lane=LANE)
    async def waits(ctx: Context) -> None:
        ran.put_nowait(time.perf_counter())
        await ctx.wait_for_signal("go")
        ran.put_nowait(time.perf_counter())

    started: list[float] = []
    again: list[float] = []
    answered: list[float] = []
    async with place(store) as where:
        backend = await connect(where.url)
        async with Worker(backend, app):
            for _ in range(count):
                await asyncio.sleep(PAUSE_S)
                began = time.perf_counter()
                create = ExecutionCreate(kind=KIND, lane=LANE, input=Payload(b"{}"))
                execution_id = (await backend.execution.create(create)).execution_id
                started.append(await ran.get() - began)
                signal = await _signal_to(backend, execution_id)
                await asyncio.sleep(PAUSE_S)
                began = time.perf_counter()
                await backend.signal.decide(signal)
                again.append(await ran.get() - began)
                answered.append(await ran.get() - began)
        await backend.close()
    return {
        f"{name}_{part}_ms": percentile(times, share) * 1_000
        for name, times in (("start", started), ("again", again), ("answered", answered))
        for part, share in (("p50", 0.5), ("p99", 0.99))
    }


async def _signal_to(backend: Backend, execution_id: ExecutionId) -> SignalDecide:
    """Wait until an execution waits, and return what lets it go on."""
    read = ExecutionReadState(execution_id=execution_id)
    while (await backend.execution.read_state(read)).public_state is not PublicState.SUSPENDED:  # noqa: ASYNC110
        await asyncio.sleep(0.001)  # sleeps: nobody says when
    page = await backend.suspension.list_waitpoints(WaitpointList(execution_id=execution_id))
    return SignalDecide(execution_id=execution_id, waitpoint_id=page.waitpoints[0].waitpoint_id)


async def naps(store: str, count: int, sleeps_s: float) -> dict[str, Any]:
    """Have so many runs sleep until the same instant; measure how late each one goes on, and the cost of waking it."""
    app = App("bench")
    late: list[float] = []
    done = asyncio.Event()
    async with place(store) as where:
        backend = await connect(where.url)
        ends_at = datetime.now(UTC) + timedelta(seconds=sleeps_s)

        @app.task(name=KIND, lane=LANE)
        async def naps(ctx: Context) -> None:
            await ctx.sleep("nap", ends_at)
            late.append((datetime.now(UTC) - ends_at).total_seconds())
            if len(late) == count:
                done.set()

        one = ExecutionCreate(kind=KIND, lane=LANE, input=Payload(b"{}"))
        await backend.execution.create_many(ExecutionCreateMany(executions=(one,) * count))
        async with Worker(backend, app, concurrency=SLOTS):
            await asyncio.sleep(
                (ends_at - datetime.now(UTC)).total_seconds() - AHEAD_S
            )  # sleeps: with the runs
            meter = where.meter().start()
            await done.wait()
            meter.stop()
        await backend.close()
    return meter.figures(count, p50_ms=percentile(late, 0.5) * 1_000, p99_ms=percentile(late, 0.99) * 1_000)


# At rest ----------------------------------------------------------------------------------------------------------


async def at_rest(store: str, suspended: int, seconds: float) -> dict[str, Any]:
    """Measure a store and its server while nothing happens, without and with so many executions that wait."""
    async with place(store, pinned=False) as where, serving(where.url) as server:
        empty = await _idle(where, server, seconds)
        backend = await connect(where.url)
        began = time.perf_counter()
        await fill(backend, suspended, 64)
        await asyncio.gather(*(_suspend(backend, slot) for slot in range(4)))
        took_s = time.perf_counter() - began
        await backend.close()
        full = await _idle(where, server, seconds)
    return {"empty_core_percent": empty, "core_percent": full, "per_s": suspended / took_s}


async def _idle(where: Place, server: Serving, seconds: float) -> float:
    await asyncio.sleep(SETTLE_S)  # sleeps: what was begun comes to an end
    before = where.cpu_s() + process_cpu_s(server.pid)
    await asyncio.sleep(seconds)  # sleeps: time passes
    return (where.cpu_s() + process_cpu_s(server.pid) - before) / seconds * 100


async def _suspend(backend: Backend, slot: int) -> None:
    """Claim what there is and have it wait, each for a signal of its own and at most a month."""
    until_ms = time.time_ns() // 1_000_000 + MONTH_MS

    async def suspend(lease: Lease) -> None:
        command = Suspend(
            execution_id=lease.execution_id,
            fence=lease.fence,
            condition=Single(waitpoint="go"),
            timeout_at_ms=until_ms,
        )
        await backend.suspension.suspend(command)

    while leases := (await backend.lease.claim(claim_command(slot, CLAIMED_AT_ONCE))).leases:
        await asyncio.gather(*map(suspend, leases))


# Steps ------------------------------------------------------------------------------------------------------------


async def steps(store: str, handlers: int, each: int) -> dict[str, Any]:
    """Let handlers do steps that do nothing, all at once, each of them one after the other."""
    app = App("bench")
    left = handlers
    done = asyncio.Event()

    async def nothing() -> None:
        return

    @app.task(name="steps", lane=LANE)
    async def walk(ctx: Context) -> None:
        nonlocal left
        for number in range(each):
            await ctx.step(f"step {number}", nothing)
        left -= 1
        if not left:
            done.set()

    one = ExecutionCreate(kind=Kind("steps"), lane=LANE, input=Payload(b"{}"))
    async with place(store) as where:
        backend = await connect(where.url)
        await backend.execution.create_many(ExecutionCreateMany(executions=(one,) * handlers))
        meter = where.meter().start()
        async with Worker(backend, app, concurrency=handlers):
            await done.wait()
            meter.stop()
        await backend.close()
    return meter.figures(handlers * each)
