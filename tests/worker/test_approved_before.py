"""A stored approval meets another subject at a later start."""

from __future__ import annotations

import pytest

from flowfabric import App, Context

app = App("approved")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task(retries=1)
async def refund(ctx: Context, amounts: list[int], fails_at: str) -> None:
    await ctx.wait_for_signal("review", about={"cents": amounts[ctx.retry_count]})
    for name in ("pay", "mail"):
        await ctx.step(name, divmod, 1, ctx.retry_count or name != fails_at)


@pytest.mark.parametrize(
    ("amounts", "fails_at", "verdict", "warns"),
    [
        ([5, 500], "pay", "approve", True),
        ([5, 500], "mail", "approve", True),
        ([5, 5], "pay", "approve", False),
        ([5, 500], "pay", "reject", False),
    ],
)
async def test_the_log_says_so(ff, amounts, fails_at, verdict, warns) -> None:
    run = await ff.submit(refund, amounts=amounts, fails_at=fails_at)
    await getattr(run, verdict)(by="ada")
    await run.result()
    lines = await run.log()
    assert any("was approved for something else" in line for line in lines) == warns
