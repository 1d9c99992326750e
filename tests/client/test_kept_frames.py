"""The frames that still count after tries of a step and attempts of its task."""

from __future__ import annotations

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
