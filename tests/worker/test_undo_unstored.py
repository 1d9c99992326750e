"""Undo functions that only a replay finds: the run ended before their registration, or had no room for it."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context, StepFailed
from flowfabric.contract import limits
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.deadlines import drop_error
from flowfabric.worker import kept_undos
from tests.worker.travel import book, both, broken, happened, release, undone

app = App("unstored")


@pytest.fixture
def flowfabric_app(monkeypatch) -> App:
    monkeypatch.setattr(kept_undos, "COUNT_MAX", 0)
    happened.clear()
    broken.clear()
    return app


@app.task
async def journey(ctx: Context, lives: list[str], name: str) -> None:
    async def package() -> None:
        if lives[0] == "around":
            await both(ctx, "hotel")
        await book("flight")

    if lives[0] == "hotel":
        await both(ctx, "hotel")
    elif lives[0] != "nothing":
        await ctx.step(name, package)
        await ctx.undo(name, release, "flight")
    if lives[1:]:
        await ctx.begin_anew(lives=lives[1:], name=name)
    await ctx.wait_for_signal("confirmed")


async def without_hotel(ff, lives: str, name: str = "flight"):
    run = ff.client.run((await ff.submit(journey, lives.split(), name)).id)
    await ff.advance(seconds=1)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release hotel"]
    return run


@pytest.mark.parametrize("name", ["flight", "f" * (limits.WAITPOINT_KEY_BYTES_MAX - 16)], ids=len)
@pytest.mark.parametrize("lives", ["hotel flight", "hotel flight nothing", "around", "around nothing"])
async def test_a_rerun_repeats_no_step_whose_function_has_failed(ff, lives: str, name: str) -> None:
    run = await without_hotel(ff, lives, name)
    broken.clear()
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == ["release flight"] and (await run.describe()).failure.category == "not_undone"
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened[1:] == ["book hotel", "book flight"]


async def test_a_rerun_that_keeps_the_step_goes_on(ff) -> None:
    run = await without_hotel(ff, "flight hotel nothing")
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == ["book hotel"]


async def test_a_rerun_from_the_step_leaves_it(ff) -> None:
    run = await without_hotel(ff, "hotel flight")
    await run.rerun(from_step="flight")
    await ff.advance(seconds=1)
    assert happened == ["book hotel", "book flight"]


@app.task
async def slow_start(ctx: Context) -> None:
    await ctx.step("hotel", asyncio.sleep, 10)
    await ctx.undo("hotel", release, "hotel")
    await both(ctx, "flight")
    await ctx.wait_for_signal("confirmed")


async def test_a_failed_function_stays_reported_until_a_rerun_comes_to_it(ff) -> None:
    run, ends = ff.client.run((await ff.submit(slow_start)).id), []
    broken.add("flight")
    for seconds in (20, 1, 1, 20):
        await ff.advance(seconds=seconds)
        await run.cancel()
        await ff.advance(minutes=1)
        ends.append((await run.describe()).undoing.public_state.value)
        broken.clear()
        await run.rerun()
    assert ends == ["failed", "failed", "failed", "completed"]
    assert happened.count("book flight") == happened.count("release flight") == 1


async def book_once_full(what: str) -> str:
    if "full" not in happened:
        happened.append("full")
        raise ConnectionError("try later")
    return await book(what)


@app.task(retries=1)
async def with_fallback(ctx: Context, before: int) -> None:
    for number in range(before):
        await both(ctx, f"seat {number}")
    try:
        await ctx.undo("flight", release, await ctx.step("flight", book_once_full, "flight"))
    except StepFailed:
        await both(ctx, "lounge")
        raise
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize(("stored_max", "before"), [(0, 0), (2, 1), (2, 2), (2, 5)])
async def test_a_function_that_only_a_failed_attempt_came_to(ff, monkeypatch, stored_max, before) -> None:
    monkeypatch.setattr(kept_undos, "COUNT_MAX", stored_max)
    run = ff.client.run((await ff.submit(with_fallback, before)).id)
    await ff.advance(minutes=5)
    happened.remove("full")
    await run.cancel()
    await ff.advance(seconds=1)
    seats = [f"release seat {number}" for number in reversed(range(before))]
    assert undone() == ["release flight", "release lounge", *seats]


replays = []


@app.task
async def hotel(ctx: Context) -> None:
    await ctx.step("hotel", book, "hotel")
    await ctx.undo("hotel", release, "hotel")


@app.task
async def varying(ctx: Context, first_knows: bool) -> None:
    """Its replays differ, as during a deploy. The undoing starts again after each call."""
    await ctx.call(hotel.using(name="earlier"))
    await ctx.call(hotel)
    if ctx._run.is_past:
        replays.append(ctx)
        if (len(replays) == 1) == first_knows:
            await ctx.undo("hotel", release, "hotel by the caller")
    await ctx.undo("receipt", len, "")
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize(("first_knows", "first"), [(True, "hotel by the caller"), (False, "hotel")])
async def test_a_call_is_undone_in_one_way_if_replays_differ(ff, first_knows: bool, first: str) -> None:
    replays.clear()
    run = ff.client.run((await ff.submit(varying, first_knows)).id)
    await run.cancel()
    await ff.advance(minutes=1)
    assert len(replays) > 1 and undone() == [f"release {first}", "release hotel"]
    assert (await run.describe()).undoing.public_state.value == "completed"


@app.task
async def renamed(ctx: Context, count: int, is_step_stored: bool) -> None:
    name, formerly = ("seat", "flight") if "deployed" in broken else ("flight", ())
    if is_step_stored:
        await ctx.step(name, int, formerly=formerly)
    for number in range(count):
        await ctx.undo(name, release, f"flight {number}", formerly=formerly)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("is_step_stored", [False, True])
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_later_undoing_knows_the_former_name(ff, count, is_step_stored, has_begun) -> None:
    """The function runs again only if the rerun has begun."""
    run = ff.client.run((await ff.submit(renamed, count, is_step_stored)).id)
    await run.cancel()
    await ff.advance(minutes=1)
    first = undone()
    broken.add("deployed")
    if not has_begun:
        await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.PAUSED))
    await run.rerun()
    await ff.advance(seconds=1)
    await run.cancel()
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.ACTIVE))
    await ff.advance(minutes=1)
    assert (len(first), undone()) == (count, first * has_begun)


@app.task
async def deployed_meanwhile(ctx: Context, count: int, is_step_stored: bool) -> None:
    await ctx.undo("deploy", broken.add, "deployed")
    await ctx.step("deploy", int)
    await renamed.function(ctx, count, is_step_stored)


@pytest.mark.parametrize("is_step_stored", [False, True])
@pytest.mark.parametrize("count", [1, 2])
async def test_a_later_start_of_an_undoing_knows_the_former_name(ff, count, is_step_stored) -> None:
    run = ff.client.run((await ff.submit(deployed_meanwhile, count, is_step_stored)).id)
    ff.crash_at("undo deploy")
    await run.cancel()
    await ff.advance(minutes=5)
    assert undone() == [f"release flight {number}" for number in reversed(range(count))]
    assert (await run.describe()).undoing.public_state.value == "completed"


@app.task
async def reserves(what: str) -> str:
    return await book(what)


@app.task(retries=1, backoff="10s")
async def leaves_a_branch(ctx: Context) -> None:
    has_failed = asyncio.Event()

    async def late() -> None:
        await has_failed.wait()
        await ctx.undo("hotel", release, await ctx.call(reserves, "hotel"))

    if ctx.attempt:
        await ctx.call(reserves, "flight")
    else:
        await both(ctx, "visa")
        asyncio.create_task(late()).add_done_callback(drop_error)
    try:
        await ctx.step("check", int, "no number")
    finally:
        has_failed.set()


async def test_a_failed_attempt_gets_no_result_of_a_later_call(ff) -> None:
    await ff.submit(leaves_a_branch)
    await ff.advance(minutes=3)
    assert undone() == ["release visa"]
