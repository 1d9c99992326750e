"""Tasks under AnyIO's cancel scopes. A scope has a timer of its own kind, and repeats its cancel at every await."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import anyio
import pytest

from flowfabric import App, Client, Context
from flowfabric.deadlines import within
from flowfabric.worker.replay import cancel_scopes

app = App("scopes")
begun: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    begun.clear()
    return app


async def work(name: str, *, hangs: bool = False) -> str:
    begun.append(name)
    if hangs:
        await asyncio.Event().wait()
    return name


@app.task
async def falls_back(ctx: Context, limit: str, seconds: int) -> list[str]:
    way = []
    with suppress(*[TimeoutError] * (limit == "fail_after")):
        with getattr(anyio, limit)(seconds):
            await ctx.step("slow", work, "slow", hangs=True)
        way.append("moved on")
    with suppress(TimeoutError):
        async with within(1):
            await ctx.step("slow too", asyncio.Event().wait)
    way.append(await ctx.step("fallback", work, "fallback"))
    await ctx.wait_for_signal("go")
    return way


@pytest.mark.parametrize(
    ("limit", "seconds", "is_released"),
    [
        *((limit, seconds, False) for limit in ("move_on_after", "fail_after") for seconds in (0, 5)),
        ("fail_after", 5, True),
        ("move_on_after", 0, True),
    ],
)
async def test_a_deadline_decides_as_before(ff, limit, seconds, is_released) -> None:
    """Released versions stored no timer for a scope. Their runs go on."""
    with pytest.MonkeyPatch.context() as patch:
        if is_released:
            patch.setattr(cancel_scopes, "_MODULES", ())
        run = await ff.submit(falls_back, limit, seconds)
        await ff.advance(seconds=10)
    await run.signal("go")
    assert await run.state == "completed"
    assert await run.result() == ["moved on"] * (limit == "move_on_after") + ["fallback"]
    assert begun.count("slow") <= 1 == begun.count("fallback")


@app.task(retries=1, backoff=0)
async def times_out_once(ctx: Context) -> str:
    try:
        with anyio.fail_after(5):
            return await ctx.step("slow", work, "slow", hangs=not begun)
    finally:
        await ctx.step("tidy", work, "tidy")


async def test_a_deadline_that_ends_the_attempt_is_forgotten(ff) -> None:
    run = await ff.submit(times_out_once)
    assert (await run.result(), begun) == ("slow", ["slow", "tidy", "slow"])


@app.task
async def cancels_a_stored_step(ctx: Context) -> list[str]:
    found = []

    async def branch() -> None:
        if ctx.is_resumed:
            tasks.cancel_scope.cancel()
        found.append(await ctx.step("pay", work, "pay"))
        assert asyncio.current_task().cancelling() <= 1

    await ctx.step("first", work, "first")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(branch)
    await ctx.sleep("nap", 60)
    return found


async def test_a_stored_result_arrives_in_a_cancelled_scope(ff) -> None:
    run = await ff.submit(cancels_a_stored_step)
    assert (await run.result(), begun) == (["pay"], ["first", "pay"])


@app.task(budget="tokens")
async def reserves_twice(ctx: Context) -> str:
    with anyio.move_on_after(5):
        async with ctx.reserve(tokens=10):
            await ctx.step("slow", work, "slow", hangs=True)
    async with ctx.reserve(tokens=10):
        return await ctx.step("fallback", work, "fallback")


async def test_a_cancelled_block_gives_its_reservation_back(ff, monkeypatch) -> None:
    reserve = ff.backend.budget.reserve

    async def reserve_remotely(command):
        await anyio.lowlevel.checkpoint()
        return await reserve(command)

    monkeypatch.setattr(ff.backend.budget, "reserve", reserve_remotely)
    await Client(ff.backend).budgets.set("tokens", {"tokens": 15}, on_hard_limit="fail")
    assert await (await ff.submit(reserves_twice)).result() == "fallback"


@app.task
async def cancels_an_overrun(ctx: Context, how: str, rounds: int, more_rounds: int) -> None:
    """A step is past its own limit while another event comes. The scope is cancelled about when its cleanup ends."""
    ends: list[str] = []

    async def takes(seconds: float, rounds: int) -> None:
        await asyncio.sleep(seconds)
        for _ in range(rounds):
            await asyncio.sleep(0)

    async def overrun() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await takes(1, rounds)

    async def race() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(ctx.using(timeout=1, retries=1).step, "overrun", overrun)
            await ctx.step("winner", takes, 2, 0)
            group.cancel_scope.cancel()
        ends.append("race")

    async def plain_race() -> None:
        branch = asyncio.ensure_future(ctx.using(timeout=1, retries=1).step("overrun", overrun))
        await ctx.step("winner", takes, 2, 0)
        branch.cancel()
        await asyncio.wait([branch])
        ends.append("race")

    async def other() -> None:
        await ctx.step("meanwhile", takes, 1.5, 0)
        await ctx.step("other", takes, 0.5, more_rounds)
        ends.append("other")

    await asyncio.gather(race() if how == "scope" else plain_race(), other())
    begun.append(" ".join(ends))
    await ctx.sleep("again", 1)


@pytest.mark.parametrize("how", ["scope", "cancel"])
@pytest.mark.parametrize("rounds", [0, 2, 6])
@pytest.mark.parametrize("more_rounds", [0, 2, 4, 8])
def test_the_own_limit_of_a_step_changes_no_order(ff, how, rounds, more_rounds) -> None:
    ff.submit(cancels_an_overrun, how, rounds, more_rounds).result()
    assert len(begun) == 2 and begun[0] == begun[1]
