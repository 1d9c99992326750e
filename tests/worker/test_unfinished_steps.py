"""Steps that still run when their handler ends: they finish and are kept, unless there is no time left."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

from flowfabric import App, Context
from flowfabric.contract import limits
from flowfabric.worker import Worker
from tests.worker.rig import Rig, until

app = App("unfinished")
done: Counter[str] = Counter()
TURNS = 100
"""Of the event loop, after which a handler that failed has ended."""


class Ends:
    """Says that another step has failed."""

    def __init__(self) -> None:
        self.failed = asyncio.Event()
        self.failed_too = threading.Event()


@pytest.fixture(autouse=True)
def clean() -> None:
    done.clear()


async def charge(ends: Ends) -> str:
    """Finish after the handler has failed."""
    done["charge"] += 1
    await ends.failed.wait()
    for _ in range(TURNS):
        await asyncio.sleep(0)
    return "paid"


def charge_in_thread(ends: Ends) -> str:
    """The same where nothing can cut it."""
    done["charge"] += 1
    ends.failed_too.wait(20)
    return "paid"


async def fail_once(ends: Ends) -> None:
    """Fail when the other step has begun, at the first start of the handler."""
    await until(lambda: bool(done["charge"]))
    done["mail"] += 1
    ends.failed.set()
    asyncio.get_running_loop().call_later(0.01, ends.failed_too.set)
    if done["mail"] == 1:
        raise OSError("no line")


@app.task(retries=1, backoff="0s")
async def gather(ctx: Context) -> str:
    """Fail beside a step that runs, and beside a branch that would begin another one."""
    ends = Ends()

    async def branch() -> str:
        paid = await ctx.step("charge", charge, ends)
        return paid + str(await ctx.step("after", lambda: done.update(after=1)))

    paid, _ = await asyncio.gather(branch(), ctx.step("mail", fail_once, ends))
    return paid


@app.task(retries=1, backoff="0s")
async def group(ctx: Context) -> str:
    """The same in a group, which cancels the other step."""
    ends = Ends()
    async with asyncio.TaskGroup() as tasks:
        paid = tasks.create_task(ctx.step("charge", charge_in_thread, ends))
        tasks.create_task(ctx.step("mail", fail_once, ends))
    return paid.result()


@app.task
async def delay(ctx: Context) -> str:
    """Ask to go on later while a step runs."""
    ends = Ends()
    paid = asyncio.ensure_future(ctx.step("charge", charge, ends))
    if not ctx.is_resumed:
        await until(lambda: bool(done["charge"]))
        ends.failed.set()
        await ctx.delay("0s")
    return await paid


@pytest.mark.parametrize("task", [gather, group, delay], ids=lambda task: task.name)
async def test_what_runs_is_finished(rig: Rig, task: Any) -> None:
    """A step is not done twice because another one failed, or because the handler goes on later."""
    async with Worker(rig.stores, app):
        ended = await rig.run(task)
    assert ended.result.data.startswith(b'"paid'), ended
    assert (done["charge"], done["after"]) == (1, int(task is gather))


@app.task(timeout="500ms")
async def never(ctx: Context) -> None:
    """Fail beside a step that does not end."""
    ends = Ends()
    done["charge"] += 1
    await asyncio.gather(ctx.step("hang", asyncio.Event().wait), ctx.step("mail", fail_once, ends))


async def test_a_timeout_cuts_what_runs(rig: Rig) -> None:
    """A handler that has failed holds its worker for no longer than an attempt may take."""
    async with Worker(rig.stores, app):
        ended = await rig.run(never)
    assert ended.category == "attempt_timeout"


async def test_steps_have_some_time_to_finish(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A step that waits for the failed handler itself does not hold the run for ever."""
    monkeypatch.setattr(limits, "STEPS_FINISH_WITHIN_MS", 1)
    async with Worker(rig.stores, app):
        ended = await rig.run(never)
    assert ended.message == "OSError: no line"


@app.task
async def cancels(ctx: Context, rounds: int) -> str:
    """Cancel a step so many rounds of the event loop after its function has returned, and begin it again."""
    loop = asyncio.get_running_loop()

    def count_down(left: int) -> None:
        loop.call_soon(count_down, left - 1) if left else step.cancel()

    def pay() -> str:
        done["charge"] += 1
        return "paid"

    in_thread = ctx._run.in_thread

    def watched(call: Any) -> Any:
        running = in_thread(call)
        running.future.add_done_callback(lambda _: count_down(rounds))
        return running

    with patch.object(type(ctx._run), "in_thread", lambda _, call: watched(call)):
        step = asyncio.create_task(ctx.step("charge", pay))
        await asyncio.wait((step,))
    return await ctx.step("charge", pay) if step.cancelled() else step.result()


@pytest.mark.parametrize("rounds", range(3))
async def test_a_cancel_just_after_a_thread_has_ended(rig: Rig, rounds: int) -> None:
    async with Worker(rig.stores, app):
        assert (await rig.run(cancels, rounds=rounds)).result.data == b'"paid"'
    assert done["charge"] == 1
