"""Steps and waits that cannot work as they are written say so at once."""

from __future__ import annotations

import asyncio
import gc
import json
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from flowfabric import App, Context, SyncContext, distinct
from flowfabric.contract.states import PublicState
from flowfabric.contract.suspension import SuspensionList
from flowfabric.worker import Worker
from tests.worker.rig import Rig

app = App("misused")
done: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    done.clear()


async def called_back(ctx: Context) -> None:
    """Wait for a service."""
    await (await ctx.callback("inner")).wait()


@app.task
async def nothing() -> None:
    """Do nothing."""


WAITS: dict[str, Callable[[Context], Any]] = {
    "signal": lambda ctx: ctx.wait_for_signal("inner"),
    "sleep": lambda ctx: ctx.sleep("inner", "1h"),
    "callback": called_back,
    "call": lambda ctx: ctx.call(nothing),
}


@app.task(retries=3)
async def wait_in_step(ctx: Context, how: str) -> None:
    """Wait where the handler cannot be put aside."""
    done["starts"] += 1
    await ctx.step("outer", WAITS[how], ctx)


@app.task(retries=3)
def wait_in_plain_step(ctx: SyncContext, how: str) -> None:
    """The same in a plain function."""
    done["starts"] += 1
    if how == "signal":
        ctx.step("outer", lambda: ctx.wait_for_signal("inner"))
    ctx.step("outer", lambda: ctx.sleep("inner", "1h"))


@pytest.mark.parametrize(
    ("task", "how"),
    [*((wait_in_step, how) for how in WAITS), (wait_in_plain_step, "signal"), (wait_in_plain_step, "sleep")],
)
async def test_a_step_cannot_wait(rig: Rig, task: Any, how: str) -> None:
    """A wait inside a step would hold the worker for as long as it takes: it fails at once and says where to wait."""
    async with Worker(rig.stores, app):
        ended = await rig.run(task, how=how)
    assert (ended.category, done["starts"]) == ("wait_in_step", 1), ended
    assert "step 'outer' cannot wait" in ended.message


async def one() -> int:
    """A step's function."""
    return 1


WRONG: dict[str, tuple[Callable[[Any], Any], str]] = {
    "no text": (lambda ctx: ctx.step(7, one), "is text, not 7"),
    "no text for an undo": (lambda ctx: ctx.undo(7, one), "is text, not 7"),
    "no text for an inbox": (lambda ctx: ctx.inbox(7).get(), "is text, not 7"),
    "no text to be numbered": (lambda ctx: ctx.step(ctx.unique_name(7), one), "is text, not 7"),
    "no name": (lambda ctx: ctx.step("", one), "is not empty"),
    "long name": (lambda ctx: ctx.sleep("x" * 513, "1h"), "name is at most 512 bytes"),
    "called": (lambda ctx: ctx.step("one", one()), "ctx.step('one', load, url) and not"),
    "signers": (lambda ctx: ctx.wait_for_signal("a", signers=2), "distinct(2), not as 2"),
    "nobody": (lambda _: distinct(0), "1 or more, not 0"),
    "timeout": (
        lambda ctx: ctx.wait_for_signal("a", timeout="soon"),
        "timeout='soon' is not a length of time",
    ),
}


@app.task(retries=3)
async def misuse(ctx: Context, how: str) -> None:
    """Call something wrongly."""
    done["starts"] += 1
    await WRONG[how][0](ctx)


@app.task(retries=3)
def misuse_plainly(ctx: SyncContext, how: str) -> None:
    """The same in a plain function."""
    done["starts"] += 1
    WRONG[how][0](ctx)


@app.task(retries=3)
def take_async_step(ctx: SyncContext, how: str) -> None:
    """Run an async step where nothing can await it."""
    done["starts"] += 1
    ctx.step(how, one)


@pytest.mark.parametrize(
    ("task", "how", "message"),
    [
        *((misuse, how, message) for how, (_, message) in WRONG.items()),
        *((misuse_plainly, how, WRONG[how][1]) for how in ("long name", "called", "signers", "timeout")),
        (take_async_step, "x", "and one is async"),
    ],
)
async def test_misuse_fails_at_once(rig: Rig, task: Any, how: str, message: str) -> None:
    """A call that cannot work fails before anything is done, without retries, and says how it is written."""
    async with Worker(rig.stores, app):
        ended = await rig.run(task, how=how)
    assert (ended.failure_class, done["starts"]) == ("permanent", 1), ended
    assert message in ended.message


@app.task
async def race(ctx: Context) -> str:
    """Take the first of two answers, then ask for another."""
    waits = {asyncio.ensure_future(ctx.wait_for_signal(name)) for name in ("left", "right")}
    first, others = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    answers = [each.result() for each in first]
    for each in others:
        each.cancel()
    await asyncio.wait(waits)
    last = await ctx.wait_for_signal("last")
    return f"{answers[0].value} {last.value}"


async def test_a_wait_that_was_given_up_is_over(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    """A run that went on without an answer does not wait for it beside the next one; no task of it is complained of."""
    async with Worker(rig.stores, app):
        run = await rig.submit(race)
        assert await rig.answer(run, "left", b"1")
        await rig.until_state(run, PublicState.SUSPENDED)
        (waiting,) = (await rig.stores.suspension.list(SuspensionList())).suspensions
        assert [each.key for each in waiting.waitpoints] == ["last"]
        assert await rig.answer(run, "last", b"2")
        assert (await rig.result(run)).result.data == b'"1 2"'
    gc.collect()
    assert not caplog.records


KEYWORDS = {"name": 1, "function": 2, "steps": 3, "wait": 4, "self": 5}


@app.task
async def passes_keywords(ctx: Context) -> list[Any]:
    return [await ctx.step("a", dict, **KEYWORDS), await ctx.using(timeout=9).step("b", dict, **KEYWORDS)]


@app.task
def passes_keywords_plainly(ctx: SyncContext) -> list[Any]:
    return [ctx.step("a", dict, **KEYWORDS), ctx.using(retries=1).step("b", dict, **KEYWORDS)]


@pytest.mark.parametrize("task", [passes_keywords, passes_keywords_plainly], ids=lambda task: task.name)
async def test_a_step_takes_keywords_of_any_name(rig: Rig, task: Any) -> None:
    """They belong to its function, also where the engine has parameters of the same names."""
    async with Worker(rig.stores, app):
        assert json.loads((await rig.run(task)).result.data) == [KEYWORDS, KEYWORDS]
