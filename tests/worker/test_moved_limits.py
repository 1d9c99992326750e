"""Time limits are numbered by function. An expired one may go to other code at a later start, but not in silence."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import anyio
import pytest

from flowfabric import App, Context, RetryableError
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play
from tests.worker.test_detours import app, finish, sent, work

LIMITS = ["timeout", "wait_for", "scope", "wait"]
KINDS = ["step", "call"]
MOVED = "Time limits are numbered by function"


@pytest.fixture
def flowfabric_app() -> App:
    sent.clear()
    return app


@app.task
async def takes(ctx: Context, seconds: int) -> int:
    await ctx.sleep("work", seconds)
    return seconds


def begin(ctx: Context, kind: str, name: str, seconds: int) -> Awaitable[int]:
    if kind == "call":
        return ctx.call(takes.using(name=name), seconds)
    return ctx.step(name, asyncio.sleep, seconds, seconds)


async def is_in_time(limit: str, working: Awaitable[int]) -> bool:
    """Whether it takes less than 3 seconds."""
    try:
        match limit:
            case "timeout":
                async with asyncio.timeout(3):
                    await working
            case "wait_for":
                await asyncio.wait_for(working, 3)
            case "scope":
                with anyio.fail_after(3):
                    await working
            case _:
                done, pending = await asyncio.wait([asyncio.ensure_future(working)], timeout=3)
                for each in pending:
                    each.cancel()
                return bool(done)
    except TimeoutError:
        return False
    return True


@app.task(retries=1)
async def limits_branches(ctx: Context, limit: str, seconds: list[int], failing: int) -> list[bool]:
    async def branch(number: int) -> bool:
        await work(ctx, "outside", times=number == failing)
        return await is_in_time(limit, begin(ctx, "step", f"work {number}", seconds[number]))

    found = await asyncio.gather(*map(branch, range(len(seconds))), return_exceptions=True)
    await ctx.step("count", len, found)
    if any(isinstance(each, Exception) for each in found):
        raise RetryableError("some have failed")
    return found


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("seconds", [[1, 9], [9, 1], [9, 9], [1, 9, 1], [1, 1, 9]], ids=str)
@pytest.mark.parametrize("failing", [0, 1])
async def test_a_branch_that_has_failed_outside_of_steps_gets_further(ff, limit, seconds, failing) -> None:
    found, warnings = await finish(ff, limits_branches, limit, seconds, failing)
    assert found == [each < 3 for each in seconds] or any(MOVED in each for each in warnings), warnings
    assert 9 in seconds[failing + 1 :] or not any(MOVED in each for each in warnings)


@app.task
async def deployed(ctx: Context, limit: str, kind: str, change: str) -> list[bool]:
    async def in_own_function() -> bool:
        async with asyncio.timeout(3):
            return bool(await begin(ctx, kind, "new", 1))

    busy, found = asyncio.ensure_future(ctx.step("busy", asyncio.sleep, 20)), []
    if "deployed" in sent and change == "own function":
        found.append(await in_own_function())
    if "deployed" in sent and change == "before":
        found.append(await is_in_time(limit, begin(ctx, kind, "new", 1)))
    found.append(await is_in_time(limit, begin(ctx, kind, "old", 9)))
    if "deployed" in sent and change == "after":
        found.append(await is_in_time(limit, begin(ctx, kind, "new", 1)))
    await busy
    await ctx.sleep("later", 60)
    return found


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("change", ["none", "before", "after", "own function"])
async def test_a_deploy_adds_a_limit_beside_an_expired_one(ff, limit, kind, change) -> None:
    run = await ff.submit(deployed, limit, kind, change)
    await ff.advance(seconds=30)
    sent.append("deployed")
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    verdict = await asyncio.to_thread(play, history, deployed, expected=["new"])
    found = await run.result()
    warnings = [line.text async for line in ff.client.run(run.id).log() if MOVED in line.text]
    assert len(warnings) == (verdict.outcome == "fails") == (MOVED in verdict.message) == (change == "before")
    right = {"none": [False], "after": [False, True]}.get(change, [True, False])
    assert found == right or change == "before"
