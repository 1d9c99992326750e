"""A system as it is deployed, under a steady load: a program, one server, one worker and the store.

The program submits one run after the other at a fixed rate. The figures are the processor time of each process for a
run, and the time from submit to result for a sample of them.
"""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Any, Final

import flowfabric
from bench.measure import own_cpu_s, percentile, process_cpu_s
from bench.processes import serving
from bench.stores import place
from flowfabric import App, Context

SAMPLED: Final = 20
"""The program waits for the result of one run in so many."""
TEXT: Final = "x" * 1_000
UNFINISHED: Final = ("waiting", "active")

app = App("steady")


async def length(text: str) -> int:
    """Be a step that costs nothing."""
    return len(text)


@app.task
async def echo(ctx: Context, text: str, steps: int) -> str:
    """Keep some steps, and return the input."""
    for number in range(steps):
        await ctx.step(f"step {number}", length, text)
    return text


async def steady(store: str, per_s: int, seconds: int, steps: int) -> dict[str, Any]:
    """Submit `per_s` runs a second, and wait until all have ended."""
    async with place(store, pinned=False) as where, serving(where.url) as server:
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "flowfabric", "worker", __file__, "--server", server.url),
            *("--concurrency", "64", "--log-level", "error"),
        )

        def used_s() -> dict[str, float]:
            return {
                "client_us": own_cpu_s(),
                "http_us": process_cpu_s(server.pid),
                "cpu_us": process_cpu_s(worker.pid),
                **({"server_us": where.cpu_s()} if where.has_server else {}),
            }

        try:
            async with flowfabric.connect(server.url) as client:
                await _load(client, per_s, per_s, steps)
                before, began = used_s(), time.perf_counter()
                took_ms = await _load(client, per_s, per_s * seconds, steps)
                wall_s, after = time.perf_counter() - began, used_s()
        finally:
            worker.terminate()
            await worker.wait()
    runs = per_s * seconds
    return {
        "per_s": runs / wall_s,
        "p50_ms": percentile(took_ms, 0.5),
        "p99_ms": percentile(took_ms, 0.99),
        **{name: (after[name] - before[name]) / runs * 1e6 for name in after},
    }


async def _load(client: flowfabric.Client, per_s: int, runs: int, steps: int) -> list[float]:
    """Return the milliseconds from submit to result of the sampled runs."""
    took_ms: list[float] = []

    async def submit(number: int, due: float) -> None:
        run = await client.submit(echo, text=TEXT, steps=steps)
        if number % SAMPLED == 0:
            await run.result()
            took_ms.append((time.perf_counter() - due) * 1_000)

    began = time.perf_counter()
    async with asyncio.TaskGroup() as submits:
        for number in range(runs):
            due = began + number / per_s
            await asyncio.sleep(max(0, due - time.perf_counter()))  # sleeps: the pace of the load
            submits.create_task(submit(number, due))
    async for run in client.list(state=UNFINISHED):
        await client.run(run.execution_id).result()
    return took_ms
