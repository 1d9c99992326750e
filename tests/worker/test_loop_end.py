"""`asyncio.run` cancels all tasks at its end, and waits for them. That may hit a worker at any moment.

`FLOWFABRIC_LOOP_END_STRIDE=1` tries every round of the event loop.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from itertools import count

import pytest

from flowfabric import App, Client, Context
from flowfabric.backends import connect
from flowfabric.contract.ids import PartitionCounts
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.step import StepList
from flowfabric.virtual_time import VirtualLoop
from flowfabric.worker import Worker
from tests.postgres import session as postgres
from tests.valkey import session as valkey

STRIDE = int(os.environ.get("FLOWFABRIC_LOOP_END_STRIDE", "11"))
app = App("ending")


async def work(seconds: float) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time


@app.task(max_concurrency=1)
async def leaves_branches(ctx: Context) -> None:
    """Its second start returns while two branches wait for their stored results."""
    steps = [asyncio.create_task(ctx.step(f"step {each}", work, each / 100)) for each in range(3)]
    await asyncio.wait(steps, return_when=asyncio.FIRST_COMPLETED)
    if not ctx.is_resumed:
        await ctx.delay("0s")


@app.task
async def does_much(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("in a thread", int))
        group.create_task(ctx.undo("pay", print))
        group.create_task(ctx.step_key("pay"))
        group.create_task(ctx.stream("frame"))
    ctx.log.info("a line")
    await ctx.first("choice", step=ctx.step("slow", work, 0.01), signal=ctx.wait_for_signal("never"))
    try:
        await ctx.step("guarded", work, 0.01)
    finally:
        await ctx.step("clean up", int)
    await ctx.call(leaves_branches)


async def cancel_all_after(rounds: int, task) -> bool:
    """Cancel every other task after some rounds of the event loop; say whether the run had ended by then."""
    backend = await connect("sqlite:///:memory:")
    await Worker(backend, app).start()
    run = await Client(backend).submit(task)
    loop, is_time = asyncio.get_running_loop(), asyncio.Event()
    run_once, counter = loop._run_once, count()

    def run_counted() -> None:
        if next(counter) == rounds:
            is_time.set()
        run_once()

    loop._run_once = run_counted
    await is_time.wait()
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        for each in others:
            each.cancel()
        assert not (await asyncio.wait(others, timeout=600))[1], f"tasks hang after {rounds} rounds"
    state = (await run.describe()).public_state
    names = {step.name for step in (await backend.step.list(StepList(execution_id=run.id))).steps}
    await backend.close()
    assert state != "failed"
    assert "clean up" not in names or "guarded" in names, f"it cleans up after {rounds} rounds"
    return state == "completed"


@pytest.mark.parametrize("task", [leaves_branches, does_much])
def test_the_run_is_left_to_another_worker(task) -> None:
    for rounds in count(0, STRIDE):
        with closing(VirtualLoop(lambda _: None)) as loop:
            if loop.run_until_complete(cancel_all_after(rounds, task)):
                break


@pytest.mark.parametrize("store", ["valkey", "postgres"])
def test_a_claim_ends_with_its_helpers(store: str) -> None:
    """It must not take its own cancel for theirs, and report a closed store: a worker would claim again."""
    url = (valkey.empty_node() if store == "valkey" else postgres.empty_node(PartitionCounts())).url

    async def claim_and_cancel() -> bool:
        backend = await connect(url)
        await Client(backend).submit(leaves_branches)
        command = LeaseClaim(worker_id="w", worker_instance="w.1", lanes=("default",), wait_ms=1_000)
        claim = asyncio.ensure_future(backend.lease.claim(command))
        while not claim.done() and "shield" not in repr(claim):  # noqa: ASYNC110 -- until it awaits a helper
            await asyncio.sleep(0)
        for each in sorted(asyncio.all_tasks() - {asyncio.current_task()}, key=lambda each: each is claim):
            each.cancel()
        await asyncio.wait((claim,))
        await backend.close()
        return claim.cancelled()

    assert asyncio.run(claim_and_cancel())
