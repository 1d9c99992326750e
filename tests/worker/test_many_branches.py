"""A branch costs the same among four times as many, also when it fails or is cut off."""

from __future__ import annotations

import asyncio
import cProfile
from contextlib import suppress

import pytest

from flowfabric import App, Context, StepFailed

app = App("branches")


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def fail() -> None:
    raise ConnectionError


@app.task
async def pool(ctx: Context, trouble: str, count: int) -> None:
    slots = asyncio.Semaphore(8)

    async def work(number: int) -> None:
        async with slots:
            await ctx.step(ctx.unique_name("fetch"), asyncio.sleep, 1)
            match trouble:
                case "collected":
                    await ctx.step(f"pay {number}", fail)
                case "caught":
                    with suppress(StepFailed):
                        await ctx.step(f"pay {number}", fail)
                case "late":
                    await asyncio.wait_for(ctx.step(f"pay {number}", asyncio.sleep, 2), 1)
                case _:
                    await fail()

    await asyncio.gather(*map(work, range(count)), return_exceptions=True)
    await ctx.sleep("again", 1)


@pytest.mark.parametrize("trouble", ["collected", "caught", "late", "outside"])
async def test_a_branch_costs_the_same(ff, trouble) -> None:
    async def count_calls(count: int) -> int:
        with cProfile.Profile() as profile:
            await (await ff.submit(pool, trouble, count)).result()
        return sum(each.callcount for each in profile.getstats() if "/worker/" in str(each.code))

    await count_calls(1)
    few, many = await count_calls(50), await count_calls(200)
    assert many < 5.5 * few
