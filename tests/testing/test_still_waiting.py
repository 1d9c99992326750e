"""`StillWaiting` comes as soon as a run waits for the test, whatever came before."""

from __future__ import annotations

import pytest

from flowfabric import App, Context
from flowfabric.contract.limits import SUSPENSION_PAGE_MAX
from flowfabric.testing import StillWaiting

app = App("waiting")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def asks_later(ctx: Context, after_s: int) -> None:
    for name in ("first", "second"):
        await ctx.sleep(name, after_s)
    await ctx.wait_for_signal("review", timeout="1d")


@pytest.mark.parametrize("after_s", [1, 3_600, 400 * 86_400])
@pytest.mark.parametrize("sleeping", [0, SUSPENSION_PAGE_MAX])
def test_a_wait_after_sleeps(ff, after_s, sleeping) -> None:
    """Also behind a whole page of older runs, and after more time than changes are kept for."""
    for _ in range(sleeping):
        ff.submit(asks_later, after_s=3 * after_s)
    run, began = ff.submit(asks_later, after_s=after_s), ff.now()
    with pytest.raises(StillWaiting, match="review"):
        run.result()
    assert ff.now() - began == pytest.approx(2 * after_s, abs=0.5)
