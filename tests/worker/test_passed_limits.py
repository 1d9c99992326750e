"""A time limit that is over when it is entered, at one start or at all, is an event like any other."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import permutations
from typing import Any

import anyio
import pytest

from flowfabric import App, Context
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.step import StepList
from flowfabric.testing import Lab
from flowfabric.worker.journal import Journal
from flowfabric.worker.replay import timers
from flowfabric.worker.replay.timers import EXPIRED

app = App("limits")
called: Counter[str] = Counter()
chosen: list[Any] = []


@pytest.fixture
def flowfabric_app() -> App:
    called.clear()
    chosen.clear()
    return app


async def work(name: str, seconds: float) -> str:
    called[name] += 1
    if seconds:
        await asyncio.sleep(seconds)  # sleeps: by virtual time
    return name


async def now() -> float:
    return asyncio.get_running_loop().time()


async def until(ctx: Context, deadline: float, seconds: float) -> list[str]:
    """Do steps until a deadline, and then see what is there after some time."""
    done = []
    for name in "abcd":
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                done += await asyncio.gather(ctx.step(name, work, name, seconds))
    offers = [asyncio.create_task(ctx.step(name, work, name, int(name))) for name in "19"]
    await asyncio.wait(offers, timeout=5)
    done += [each.result() for each in offers if each.done()]
    await asyncio.wait(offers)
    return done


async def over_at_later_starts(ctx: Context) -> Any:
    return await until(ctx, await ctx.step("now", now) + 100, 10)


async def over_at_the_first_start(ctx: Context) -> Any:
    return await until(ctx, await now() + 15, 10)


async def over_at_some_places(ctx: Context) -> Any:
    return await until(ctx, await ctx.step("now", now) + 15, 10)


async def over_at_all_starts(ctx: Context) -> Any:
    """Steps that take no time are too late as well."""
    return await until(ctx, await ctx.step("now", now), 0)


async def without_a_limit(ctx: Context) -> Any:
    async def branch() -> str:
        return await asyncio.create_task(ctx.step("a", work, "a", 1))

    return await asyncio.wait_for(branch(), None)


async def around_a_wait(ctx: Context) -> Any:
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await ctx.wait_for_signal("never")
    return "no answer"


async def around_an_open_wait(ctx: Context) -> Any:
    waiting = asyncio.create_task(ctx.wait_for_signal("never"))
    await ctx.step("a", work, "a", 1)
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await waiting
    return "no answer"


CHOICES = {
    over_at_later_starts: [*"abcd1"],
    over_at_the_first_start: [*"a1"],
    over_at_some_places: [*"a1"],
    over_at_all_starts: ["1"],
    without_a_limit: "a",
    around_a_wait: "no answer",
    around_an_open_wait: "no answer",
}


@app.task
async def chooses(ctx: Context, how: str) -> None:
    chosen.append(await globals()[how](ctx))
    await ctx.sleep("once more", "1h")
    await ctx.sleep("and again", "1h")


@pytest.mark.parametrize("how", CHOICES)
async def test_a_choice_stays(ff: Lab, how: Any) -> None:
    run = await ff.submit(chooses, how=how.__name__)
    await run.result()
    assert chosen == 3 * [CHOICES[how]]
    assert set(called.values()) <= {1}


async def test_no_step_begins_after_its_deadline(ff: Lab) -> None:
    await (await ff.submit(chooses, how="over_at_some_places")).result()
    assert set(called) == {*"ab19"}


@app.task
async def too_late_in_groups(ctx: Context) -> None:
    async def nest(depth: int) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(nest(depth - 1) if depth else ctx.step("pay", work, "pay", 0))

    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await nest(3)


async def test_no_step_begins_while_the_cancel_is_on_its_way(ff: Lab, monkeypatch) -> None:
    """A held step may look at the limit just after it has fired."""
    monkeypatch.setattr(timers, "_LOOK_EVERY_S", 0)
    await (await ff.submit(too_late_in_groups)).result()
    assert not called


async def test_a_run_of_an_earlier_version_keeps_its_numbers(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Limits that had passed were left to asyncio, and later timers of the function took their numbers."""
    with monkeypatch.context() as earlier:
        never = property(lambda _: False, lambda *_: None)
        earlier.setattr(Journal, "counts_passed_limits", never, raising=False)
        run = await ff.submit(chooses, how="over_at_all_starts")
        await ff.advance(minutes=1)
    steps = (await ff.backend.step.list(StepList(execution_id=run.id))).steps
    assert [each.payload.data for each in steps if each.name.startswith(EXPIRED)] == [b'[["until",1,1]]']
    await run.result()
    assert chosen == 3 * [["1"]]


@app.task
async def waits_for(ctx: Context, least_s: float) -> str:
    left_s = await ctx.step("now", now) + 60 - await now()
    try:
        found = await asyncio.wait_for(ctx.step("a", work, "a", 1), max(left_s, least_s))
    except TimeoutError:
        found = "late"
    await ctx.sleep("once more", "1h")
    return found


@pytest.mark.parametrize("least_s", [0, 0.001])
async def test_wait_for_needs_some_time_or_warns(ff: Lab, least_s: float) -> None:
    run = await ff.submit(waits_for, least_s)
    assert await run.result() == ("a" if least_s else "late")
    log = await ff.backend.attempt.read_log(AttemptReadLog(execution_id=run.id, attempt_index=0))
    assert ["has no time left" in line.text for line in log.lines] == ([] if least_s else [True])


POLL = """
async def poll():
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Event().wait()
    with anyio.move_on_after(0.001):
        await asyncio.Event().wait()
"""


@app.task
async def uses_a_library(ctx: Context, module: str) -> None:
    names = {"__name__": module, "anyio": anyio, "asyncio": asyncio, "suppress": suppress}
    exec(compile(POLL, "/site-packages/polling.py", "exec"), names)
    await names["poll"]()
    await ctx.step("a", work, "a", 0)


@pytest.mark.parametrize(("module", "entries"), [("driver", 0), ("tests.installed", 1)])
async def test_the_poll_of_a_library_is_no_event(ff: Lab, module: str, entries: int) -> None:
    """The task's own package may be installed too."""
    run = await ff.submit(uses_a_library, module)
    await run.result()
    steps = (await ff.backend.step.list(StepList(execution_id=run.id))).steps
    assert sum(each.name.startswith(EXPIRED) for each in steps) == entries


@app.task
async def pauses_beside(ctx: Context, order: tuple[int, ...], new: str) -> None:
    async def limited() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await ctx.step("late", work, "late", 0)

    async def begin() -> None:
        await (ctx.step("a", work, "a", 0) if new == "step" else ctx.sleep("a", 1))

    async def pause() -> None:
        if not ctx.is_resumed:
            await ctx.delay(2)

    await asyncio.gather(*([limited, begin, pause][at]() for at in order))


@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
@pytest.mark.parametrize("new", ["step", "sleep"])
async def test_a_pause_does_not_wait_for_a_limit_that_stands_still(ff: Lab, order, new: str) -> None:
    run = await ff.submit(pauses_beside, order, new)
    await ff.advance(seconds=10)
    assert await run.state == "completed"
    assert called == Counter(a=new == "step")


@app.task
async def polls_after_a_timeout(ctx: Context) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(ctx.step("a", work, "a", 9), 1)
    asyncio.get_running_loop().call_later(1, (event := asyncio.Event()).set)
    chosen.append(await asyncio.wait_for(event.wait(), 5))
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0)
    await ctx.sleep("once more", "1h")


async def test_a_wait_without_time_says_nothing_of_earlier_limits(ff: Lab) -> None:
    await (await ff.submit(polls_after_a_timeout)).result()
    assert chosen == [True, True]
