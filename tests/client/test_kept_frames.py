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
