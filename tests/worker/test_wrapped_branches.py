"""Calls of the context inside of other coroutines: behind a lock, or in a tracer's wrapper of a task."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Context, StepFailed, TaskFailed

app = App("wrapped_branches")
done, holders = [], []


@pytest.fixture
def flowfabric_app():
    done.clear()
    yield app
    while holders:
        holders.pop().close()  # Python would warn of one that has not begun


async def pay(name: str) -> None:
    done.append(name)


def trace_tasks() -> None:
    """Wrap each new task of the loop, as Sentry's integration for asyncio does."""

    def create(loop, coroutine, **options):
        async def traced():
            return await coroutine

        return asyncio.Task(traced(), loop=loop, **options)

    asyncio.get_running_loop().set_task_factory(create)


async def behind(lock: asyncio.Lock, call):
    async with lock:
        return await call


async def directly(call):
    return await call


@app.task
async def gives_up(ctx: Context, wrapper: str, ending: str) -> str:
    lock, call = asyncio.Lock(), ctx.step("never", pay, "never")
    await lock.acquire()
    holders.extend([call] * (ending == "returns"))
    if wrapper == "tracer":
        trace_tasks()
    elif wrapper != "none":
        call = behind(lock, call)
    if wrapper == "both":
        holders.append(call)
        call = directly(call)
    branch = asyncio.create_task(call)
    del call
    if wrapper == "lock":
        await asyncio.sleep(0)  # sleeps: the branch comes to the lock
    branch.cancel()
    if ending != "returns":
        with suppress(asyncio.CancelledError):
            await branch
        del branch
        await ctx.step("other", pay, "other")
    if ending == "waits":
        await ctx.sleep("a while", 1)
    return "ok"


@pytest.mark.parametrize("ending", ["returns", "goes on", "waits"])
@pytest.mark.parametrize("wrapper", ["none", "tracer", "lock", "both"])
def test_a_call_in_a_cancelled_branch_is_no_forgotten_await(ff, wrapper, ending, caplog) -> None:
    assert ff.submit(gives_up, wrapper=wrapper, ending=ending).result() == "ok"
    assert "never" not in done and not caplog.text


@app.task
async def runs_out(ctx: Context, how: str) -> str:
    lock = asyncio.Lock()
    await lock.acquire()

    def never(name: str = "never"):
        return behind(lock, ctx.step(name, pay, "never"))

    async def makes_its_own() -> None:
        await never()

    async def in_step() -> None:
        await asyncio.wait_for(asyncio.gather(never("a"), never("b")), 0.001)

    with suppress(TimeoutError, StepFailed):
        match how:
            case "timeout":
                async with asyncio.timeout(0.001):
                    await never()
            case "wait_for":
                await asyncio.wait_for(never(), 0.001)
            case "gather":
                async with asyncio.timeout(0.001):
                    await asyncio.gather(*map(never, "abc"))
            case "first":
                await ctx.first("f", a=never(), b=ctx.step("b", pay, "b"))
            case "at once":
                holders.append(never())
                await ctx.first("f", a=pay("a"), b=holders[-1])
            case "own":
                await ctx.first("f", a=makes_its_own(), b=ctx.step("b", pay, "b"))
            case "in step":
                await ctx.step("outer", in_step)
    await ctx.step("other", pay, "other")
    await ctx.sleep("a while", 1)
    return "ok"


@pytest.mark.parametrize("how", ["timeout", "wait_for", "gather", "first", "at once", "own", "in step"])
def test_nor_is_one_that_a_time_limit_or_a_choice_cuts_off(ff, how, caplog) -> None:
    assert ff.submit(runs_out, how=how).result() == "ok"
    assert "never" not in done and not caplog.text


@app.task
async def leaves(ctx: Context) -> None:
    trace_tasks()
    holders.append(ctx.step("pay", pay, "pay"))
    done.append(asyncio.create_task(holders[-1]))


def test_a_wrapped_branch_that_is_left_behind_is_a_warning(ff, caplog) -> None:
    ff.submit(leaves).result()
    assert "had not ended when the task returned" in caplog.text


@app.task
async def forgets(ctx: Context) -> None:
    async def drop(call) -> None: ...

    await asyncio.create_task(drop(ctx.step("pay", pay, "pay")))


def test_a_wrapper_that_forgets_its_call_fails_the_run(ff) -> None:
    with pytest.raises(TaskFailed, match="never awaited"):
        ff.submit(forgets).result()
