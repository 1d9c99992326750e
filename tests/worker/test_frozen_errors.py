"""An exception that is a frozen dataclass keeps its type and meaning on every way through a task."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, SyncContext, TaskFailed
from flowfabric.blocks import async_block, block
from flowfabric.telemetry.trace import continue_trace

app = App("frozen")
done: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    return app


@dataclass(frozen=True)
class Declined(PermanentError):
    card: str


def charge() -> None:
    done["charged"] += 1
    raise Declined("4242")


async def charge_async() -> None:
    charge()


async def in_reservation(ctx: Context) -> None:
    async with ctx.reserve(tokens=1):
        charge()


async def raised_again(ctx: Context) -> None:
    try:
        await ctx.step("charge", charge)
    except StepFailed as failed:
        await ctx.sleep("until a restart", "1h")
        failed.reraise()


async def in_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("charge", charge_async))


WAYS = {
    "task": lambda _: charge_async(),
    "async step": lambda ctx: ctx.step("charge", charge_async),
    "step in a thread": lambda ctx: ctx.step("charge", charge),
    "step with options": lambda ctx: ctx.using(retries=2, timeout="1m").step("charge", charge_async),
    "inner step": lambda ctx: ctx.step("outer", ctx.step, "charge", charge_async),
    "branch": lambda ctx: ctx.first("choice", charged=charge_async(), late="1h"),
    "group": in_group,
    "reservation": in_reservation,
    "raised again": raised_again,
}


@app.task(retries=2)
async def pays(ctx: Context, way: str) -> None:
    await WAYS[way](ctx)


@app.task(retries=2)
def pays_plainly(ctx: SyncContext, way: str) -> None:
    with ctx.reserve(tokens=1):
        return ctx.step("charge", charge) if way == "step" else charge()


@pytest.mark.parametrize(
    ("task", "way"), [*(("pays", way) for way in WAYS), ("pays_plainly", "task"), ("pays_plainly", "step")]
)
def test_a_permanent_one_is_not_retried(ff, task: str, way: str) -> None:
    with pytest.raises(TaskFailed, match="4242") as failed:
        ff.submit(app.find(task), way=way).result()
    assert "cannot assign" not in str(failed.value)
    assert done["charged"] == 1


def test_it_passes_through_a_trace() -> None:
    with pytest.raises(Declined), continue_trace(f"00-{'1' * 32}-{'2' * 16}-01"):
        charge()


@block
def surrounding(instead: Exception | None):
    try:
        yield
    finally:
        done["left"] += 1
        if instead:
            raise instead


@async_block
async def surrounding_async(instead: Exception | None):
    with surrounding(instead):
        yield


@pytest.mark.parametrize("instead", [None, RuntimeError("of the generator")])
@pytest.mark.parametrize(
    "error", [Declined("4242"), StopIteration(), StopAsyncIteration(), GeneratorExit()], ids=repr
)
async def test_blocks_pass_an_exception_on_without_their_frames(error, instead) -> None:
    with pytest.raises(type(instead or error)) as raised:
        async with surrounding_async(instead):
            with surrounding(None):
                raise error.with_traceback(None)
    assert raised.value is (instead or error)
    assert done.pop("left") == 2
    assert instead or len(raised.traceback) == 1
