"""Tasks that leave something running, block their event loop or end their process."""

from __future__ import annotations

import asyncio
import atexit
import multiprocessing
import os
import signal
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress

from flowfabric import process_end
from flowfabric.worker import App, Context, child_main, heartbeat, leases, thread_pool

app = App("stubborn")
never = threading.Event()
kept = []
process_end.GRACE_S = child_main.LEAVE_S = heartbeat.IDLE_STALL_S = thread_pool.STUCK_AFTER_S = 0.3
heartbeat.STALL_TTLS = leases.STALL_TTLS = 1
atexit.register(print, "exit handlers ran", file=sys.stderr)


async def ignore_cancels() -> None:
    while True:
        with suppress(asyncio.CancelledError):
            await asyncio.Future()


LEFTOVERS = {
    "thread": lambda: threading.Thread(target=never.wait).start(),
    "pool": lambda: ThreadPoolExecutor().submit(never.wait),
    "executor": lambda: asyncio.get_running_loop().run_in_executor(None, never.wait),
    "branch": lambda: asyncio.create_task(ignore_cancels()),
    "process": lambda: multiprocessing.get_context("fork").Process(target=signal.pause).start(),
    "process pool": lambda: ProcessPoolExecutor(1, multiprocessing.get_context("fork")).submit(signal.pause),
}


@app.task
async def leaves(names: list[str]) -> None:
    kept.extend(LEFTOVERS[name]() for name in names)


@app.task(process=True)
async def leaves_apart(names: list[str]) -> None:
    kept.extend(LEFTOVERS[name]() for name in names)


@app.task(process=True)
async def leaves_no_thread() -> None:
    threading.stack_size(2**60)


@app.task
async def blocks() -> None:
    """It gets through only in a process of its own."""
    if "--url" in sys.argv:
        never.wait()


@app.task(timeout="200ms")
async def blocks_past_its_timeout() -> None:
    never.wait()


@app.task(timeout="1s")
async def fills_the_pool() -> None:
    await asyncio.gather(*(asyncio.to_thread(never.wait) for _ in range(99)))


@app.task
async def needs_a_thread(ctx: Context) -> None:
    await ctx.step("plain", os.getpid)


async def end_loop(how: str) -> None:
    if how == "exit":
        sys.exit()
    for task in asyncio.all_tasks():
        task.cancel()


@app.task
async def ends_the_loop(how: str) -> None:
    """It gets through only in a process of its own."""
    if "--url" in sys.argv:
        await asyncio.gather(end_loop(how))


@app.task
async def exits(ctx: Context, code: int) -> None:
    if ctx.fencing_token == 1:
        os._exit(code)
