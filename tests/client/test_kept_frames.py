"""The frames that still count after steps have begun again, and after attempts of their task."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Context

app = App("writing")


@pytest.fixture
def flowfabric_app() -> App:
    return app


calls: list[None] = []


@app.task(retries=3, backoff="1s")
async def writes(ctx: Context, failures: int) -> None:
    async def draft() -> None:
        calls.append(None)
        await ctx.stream(len(calls))
        if len(calls) <= failures:
            raise ConnectionError

    await ctx.using(retries=2, backoff="1s").step("draft", draft)
    await ctx.stream("end")


@pytest.mark.parametrize("failures", range(8))
async def test_only_the_try_that_succeeded_counts(ff, failures) -> None:
    """Also when an earlier attempt had come to a later try."""
    calls.clear()
    submitted = await ff.submit(writes, failures=failures)
    await submitted.result()
    run = ff.client.run(submitted.id)
    *_, end = [frame async for frame in run.stream(follow=False)]
    assert [frame.value for frame in await run.kept_frames(end)] == [failures + 1]


@app.task(retries=1, backoff="1s")
async def talks(ctx: Context, life: int = 0) -> None:
    await ctx.sleep("thinking", "1s")
    await ctx.stream(f"question {life}")
    await ctx.step(f"answer {life}", ctx.stream, f"answer {life}")
    if life < 2:
        await ctx.begin_anew(life=life + 1)
    if not ctx.retry_count:
        raise ConnectionError


async def test_output_from_before_a_new_beginning_counts(ff) -> None:
    """No later attempt writes it again, until the run has succeeded and is rerun."""
    run = ff.client.run((await ff.submit(talks)).id)
    for rerun in (run.rerun, run.state):
        await ff.advance(minutes=1)
        *_, last = [frame async for frame in run.stream(follow=False)]
        kept = [frame.value for frame in await run.kept_frames(last) if frame.frame_type == "event"]
        assert kept == ["question 0", "answer 0", "question 1", "answer 1", "answer 2"]
        await rerun()


async def say(ctx: Context, cuts: int, cut) -> None:
    """Write the number of this beginning, and be cut off at the first ones."""
    calls.append(None)
    await ctx.stream(number := len(calls))
    if number <= cuts:
        await cut()


async def fail() -> None:
    raise ConnectionError


async def by_time_limit(ctx: Context, name: str, cuts: int) -> None:
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                return await ctx.step(name, say, ctx, cuts, asyncio.Event().wait)


async def by_outer_try(ctx: Context, name: str, cuts: int) -> None:
    await ctx.using(retries=3, backoff=0).step("outer", ctx.step, name, say, ctx, cuts, fail)


async def by_outer_wait(ctx: Context, name: str, cuts: int) -> None:
    await ctx.using(retries=3, backoff="1m").step("outer", ctx.step, name, say, ctx, cuts, fail)


async def by_budget(ctx: Context, name: str, cuts: int) -> None:
    async def reserve() -> None:
        async with ctx.reserve(tokens=10 * len(calls)):
            pass

    await ctx.step(name, say, ctx, cuts, reserve)


WAYS = {way.__name__: way for way in (by_time_limit, by_outer_try, by_outer_wait, by_budget)}


@app.task(retries=1, backoff="1s", budget="tokens")
async def begins_again(ctx: Context, way: str, name: str, cuts: int, fails: bool) -> None:
    await ctx.stream("start")
    await WAYS[way](ctx, name, cuts)
    if fails and not ctx.retry_count:
        raise ConnectionError
    await ctx.stream("end")


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(("name", "cuts"), [("draft", 1), ("draft", 3), ("a (again 1)", 2), ("d" * 100, 1)])
@pytest.mark.parametrize("way", WAYS)
async def test_only_the_last_beginning_of_a_step_counts(ff, way, name, cuts, fails) -> None:
    """In one start of the task, over several, and for a later attempt."""
    calls.clear()
    await ff.client.budgets.set("tokens", {"tokens": 5}, on_hard_limit="wait")
    run = ff.client.run((await ff.submit(begins_again, way=way, name=name, cuts=cuts, fails=fails)).id)
    for number in range(1, 4):
        await ff.advance(minutes=10)
        await ff.client.budgets.set("tokens", {"tokens": 10 * number + 5}, on_hard_limit="wait")
    await ff.advance(minutes=10)
    *frames, end = [frame async for frame in run.stream(follow=False)]
    assert (end.value, len(frames)) == ("end", cuts + 2 + fails)
    assert frames[cuts + 1].correlation_id.endswith(f" (again {cuts})")
    kept = [frame.value for frame in await run.kept_frames(end)]
    assert kept == ([cuts + 1, "start"] if fails else ["start", cuts + 1])
