"""A task hears of its lost lease from a call that it makes while an expired time limit cancels it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Context
from flowfabric.contract.errors import LeaseRevoked

app = App("cleanup")
reached: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    reached.clear()
    return app


@app.task
async def tidies(ctx: Context) -> None:
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                try:
                    await asyncio.Event().wait()
                finally:
                    await ctx.progress(50)
                    await ctx.stream("late")
                    await ctx.flush()
        reached.append("went on")
    finally:
        await asyncio.sleep(0.1)  # sleeps: by virtual time
        reached.append("cleaned up")


@pytest.mark.parametrize(("concept", "verb"), [("execution", "progress"), ("stream", "append")])
async def test_the_time_limit_does_not_swallow_the_loss(ff, concept, verb) -> None:
    async def refuse(_):
        raise LeaseRevoked

    setattr(getattr(ff.backend, concept), verb, refuse)
    await ff.submit(tidies)
    await ff.advance(seconds=5)
    assert set(reached) == {"cleaned up"}
