"""The values of an ended attempt are freed at once: the garbage collector may not come for hundreds of runs."""

import asyncio
import gc
import sys
import weakref
from contextlib import suppress

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, SyncContext
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionCancel
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker, task_output
from flowfabric.worker.attempt import CURRENT
from tests.worker.rig import until

app = App("freed_attempts")
watched, leftovers = [], []


class Large:
    """Stands for a table or a model in a variable of the task."""


def watch():
    """Watch the current attempt, its lease and a new variable."""
    large, attempt = Large(), CURRENT.get()
    watched.extend(map(weakref.ref, (large, attempt, attempt.held)))
    return large


@pytest.fixture(autouse=True)
def no_collector():
    watched.clear()
    leftovers.clear()
    gc.disable()
    yield
    gc.enable()


async def pay(large=None) -> int:
    return 1


async def refuse(large=None) -> int:
    raise PermanentError("refused")


@app.task
async def child() -> int:
    return 1


async def returns(ctx, large):
    pass


async def raises(ctx, large):
    await refuse(large)


async def does_steps(ctx, large):
    await ctx.step("async", pay, large)
    await ctx.step("plain", id, large)


async def gathers_steps(ctx, large):
    await asyncio.gather(ctx.step("a", pay, large), ctx.step("b", pay, large))


async def fails_in_a_step(ctx, large):
    await ctx.step("pay", refuse, large)


async def catches_a_failure(ctx, large):
    with suppress(StepFailed):
        await ctx.step("pay", refuse, large)
    await ctx.step("other", pay)


async def fails_in_a_thread(ctx, large):
    await ctx.step("pay", len, large)


async def returns_too_much(ctx, large):
    await ctx.step("pay", lambda: "x" * 2_000_000)


async def returns_no_json(ctx, large):
    await ctx.step("pay", lambda: large)


async def gives_a_step_up(ctx, large):
    async def hang(large):
        await asyncio.Event().wait()

    with suppress(TimeoutError):
        await asyncio.wait_for(ctx.step("hang", hang, large), 0.01)


async def fails_in_a_branch(ctx, large):
    await asyncio.gather(ctx.step("a", pay, large), ctx.step("b", refuse, large))


async def retries_a_step(ctx, large):
    async def flaky(large):
        raise ConnectionError

    await ctx.using(retries=1, backoff="1ms").step("pay", flaky, large)


async def writes(ctx, large):
    await ctx.stream("word")
    await ctx.progress(50)
    ctx.log.info("line")


async def sleeps(ctx, large):
    await ctx.sleep("nap", "100ms")


async def delays(ctx, large):
    if not ctx.is_resumed:
        await ctx.delay("1ms")


async def calls(ctx, large):
    await ctx.call(child)


async def gathers_calls(ctx, large):
    await asyncio.gather(ctx.call(child), ctx.call(child))


async def maps(ctx, large):
    await ctx.map(child, [{}, {}])


async def races(ctx, large):
    await ctx.first("race", paid=ctx.step("pay", pay, large), never=ctx.wait_for_signal("never"))


async def waits_in_a_race(ctx, large):
    await ctx.first("race", late="100ms", never=ctx.wait_for_signal("never"))


async def reads_an_inbox(ctx, large):
    with suppress(TimeoutError):
        await ctx.inbox("mail").get(timeout="100ms")


async def is_undone(ctx, large):
    await ctx.step("pay", pay)
    await ctx.undo("pay", lambda: large and None)  # only a replay of the handler has this function
    await refuse()


ENDS = (returns, raises, writes, is_undone)
STEPS = (does_steps, gathers_steps, fails_in_a_step, catches_a_failure, retries_a_step)
WAITS = (sleeps, delays, calls, gathers_calls, maps, races, waits_in_a_race, reads_an_inbox)
FAULTS = (fails_in_a_thread, returns_too_much, returns_no_json, gives_a_step_up, fails_in_a_branch)
BODIES = {each.__name__: each for each in (*ENDS, *STEPS, *FAULTS, *WAITS)}


@app.task(timeout="1m")
async def does(ctx: Context, body: str) -> None:
    large = watch()
    await BODIES[body](ctx, large)


@app.task
def plain(ctx: SyncContext, ending: str) -> None:
    large = watch()
    ctx.step("pay", id, large)
    if ending == "sleeps":
        ctx.sleep("nap", "100ms")
    if ending == "raises":
        raise PermanentError("refused")


async def until_freed() -> None:
    assert watched
    await until(lambda: not any(each() for each in watched))


@pytest.mark.parametrize("body", BODIES)
async def test_an_async_task_leaves_no_cycle(rig, body) -> None:
    async with Worker(rig.stores, app):
        await rig.result(run := await rig.submit(does, body=body))
        if body == "is_undone":
            await rig.undoer(run, PublicState.COMPLETED)
            assert len(watched) == 6
        if "race" in body and sys.version_info >= (3, 14):
            # A cancelled `asyncio.wait` is a cycle itself, and has the attempt. Only the variables are freed.
            watched[:] = watched[::3]
        await until_freed()


@pytest.mark.parametrize("ending", ["returns", "sleeps", "raises"])
async def test_a_plain_function_leaves_no_cycle(rig, ending) -> None:
    async with Worker(rig.stores, app):
        await rig.run(plain, ending=ending)
        await until_freed()


@app.task
async def hangs(ctx: Context) -> None:
    large = watch()
    await ctx.step("hang", asyncio.sleep, 3_600, large)


async def test_a_cancelled_attempt_keeps_no_values_while_timers_refer_to_it(rig) -> None:
    async with Worker(rig.stores, app):
        run = await rig.submit(hangs)
        await until(lambda: bool(watched))
        large, attempt = watched[0], watched[1]()
        assert attempt.lease.input.data
        await rig.stores.execution.cancel(ExecutionCancel(execution_id=run))
        await until(lambda: large() is None and attempt.steps is None and not attempt.lease.input.data)


LEFT = {
    "sleep": lambda ctx: ctx.sleep("nap", "1h"),
    "signal": lambda ctx: ctx.wait_for_signal("never"),
    "inbox": lambda ctx: ctx.inbox("mail").get(),
    "first": lambda ctx: ctx.first("race", late="1h", never=ctx.wait_for_signal("never")),
    "call": lambda ctx: ctx.call(child.using(delay="1h")),
    "tries": lambda ctx: ctx.using(retries=1, backoff="1h").step("try", len, None),
}


@app.task
async def leaves_a_wait(ctx: Context, wait: str, ending: str) -> None:
    async def until_it_waits() -> None:
        await until(lambda: ctx._run.steps.waits.is_working)
        leftovers.append(branch)
        if ending == "is_cancelled":
            await asyncio.Event().wait()

    branch = asyncio.create_task(LEFT[wait](ctx))
    await ctx.step("work", until_it_waits)


@pytest.mark.parametrize("ending", ["returns", "is_cancelled"])
@pytest.mark.parametrize("wait", LEFT)
async def test_a_wait_in_a_branch_ends_with_its_attempt(rig, wait, ending) -> None:
    """Its timer would keep the attempt for as long as the worker lives."""
    async with Worker(rig.stores, app):
        run = await rig.submit(leaves_a_wait, wait=wait, ending=ending)
        await until(lambda: bool(leftovers))
        if ending == "is_cancelled":
            await rig.stores.execution.cancel(ExecutionCancel(execution_id=run))
        await until(leftovers[0].cancelled)


@app.task
async def leaves_its_context(ctx: Context) -> None:
    await ctx.step("pay", pay)
    ctx.log.info("line")
    leftovers.extend((ctx, ctx.inbox("mail"), await ctx.callback("answer"), ctx.using(retries=1)))


@pytest.mark.parametrize(
    "use",
    [
        lambda ctx, inbox, callback, tries: ctx.step("late", pay),
        lambda ctx, inbox, callback, tries: ctx.stream("late"),
        lambda ctx, inbox, callback, tries: ctx.call(child),
        lambda ctx, inbox, callback, tries: inbox.get(),
        lambda ctx, inbox, callback, tries: inbox.get(timeout="1s"),
        lambda ctx, inbox, callback, tries: callback.wait(),
        lambda ctx, inbox, callback, tries: tries.step("late", pay),
    ],
)
async def test_a_context_says_that_its_freed_attempt_has_ended(rig, use, monkeypatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    async with Worker(rig.stores, app):
        await rig.run(leaves_its_context)
    assert leftovers[0]._run.steps is None
    with pytest.raises(Misuse, match="this attempt has ended"):
        await use(*leftovers)


async def test_a_freed_attempt_takes_late_log_lines(rig, monkeypatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    async with Worker(rig.stores, app):
        await rig.run(leaves_its_context)
    ctx = leftovers[0]
    assert ctx._run.log_lines is None
    ctx.log.warning("late line")
    assert ctx._run.log_lines is not None


@app.task
async def logs_before_its_wait(ctx: Context) -> None:
    ctx.log.info("line")
    if CURRENT.get().is_resumed:
        leftovers.append(ctx._run.log_lines)
        await asyncio.Event().wait()
    await ctx.sleep("nap", "100ms")


async def test_replayed_log_lines_outlast_a_freed_attempt(rig, monkeypatch) -> None:
    """Their timer fires after a cancel, when the journal is gone that says which of them are new."""
    monkeypatch.setattr(task_output, "STORED_EVERY_S", 3_600)
    async with Worker(rig.stores, app):
        run = await rig.submit(logs_before_its_wait)
        await until(lambda: bool(leftovers))
        (lines,) = leftovers
        await rig.stores.execution.cancel(ExecutionCancel(execution_id=run))
        await until(lambda: lines._run.steps is None)
        assert [may_repeat for _, may_repeat in lines._lines] == [True]
        await lines.store()
        assert not lines._lines
