"""A rerun does undone work before results that are older. That is no sign of changed code."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from flowfabric import App, Context
from tests.worker.travel import book, both, broken, happened

app = App("reruns")
names = {}


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    broken.clear()
    names.update(mail="mail", more="")
    return app


@app.task
async def hotel(ctx: Context) -> None:
    await both(ctx, "hotel")


@app.task(on_changed_steps="ask")
async def trip(ctx: Context, way: str) -> None:
    await (ctx.call(hotel) if way == "call" else ctx.step("package", both, ctx, "hotel"))
    if names["more"]:
        await ctx.step("more", book, names["more"])
    await asyncio.gather(ctx.step(names["mail"], book, "mail"), ctx.step("fax", book, "fax"))
    await ctx.wait_for_signal("confirmed")
    await ctx.sleep("once more from the top", 1)
    await ctx.step("last", len, "")


async def undone_trip(ff, way: str):
    run = ff.client.run((await ff.submit(trip, way)).id)
    await run.cancel()
    await ff.advance(seconds=1)
    happened.clear()
    return run


@pytest.mark.parametrize("way", ["call", "inner"])
async def test_the_log_names_the_kept_results_and_nothing_else(ff, way: str) -> None:
    run = await undone_trip(ff, way)
    await run.rerun()
    await ff.advance(seconds=5)
    await run.signal("confirmed")
    await ff.advance(seconds=5)
    (line,) = [str(each) async for each in run.log(follow=False)]
    assert "was undone and is done again" in line
    assert happened == ["book hotel"] and (await run.describe()).public_state.value == "completed"


@pytest.mark.parametrize("way", ["call", "inner"])
@pytest.mark.parametrize("is_same", [True, False])
async def test_the_question_is_about_the_renamed_step(ff, way: str, is_same: bool) -> None:
    """An approval about the undone step would give it the result of the mail."""
    run = await undone_trip(ff, way)
    names["mail"] = "letter"
    await run.rerun()
    await ff.advance(seconds=5)
    assert happened == ["book hotel"]
    await (run.approve if is_same else run.reject)("letter: new or renamed")
    await run.signal("confirmed")
    await ff.advance(minutes=1)
    assert happened[1:] == ["book mail"] * (not is_same)
    assert (await run.describe()).public_state.value == "completed"


@pytest.mark.parametrize("way", ["call", "inner"])
async def test_a_further_step_runs_once_without_a_question(ff, way: str) -> None:
    run = await undone_trip(ff, way)
    names["more"] = "taxi"
    await run.rerun()
    await ff.advance(seconds=5)
    assert happened == ["book hotel", "book taxi"]


@app.task
async def hurried(ctx: Context) -> None:
    await ctx.undo("hotel", len, "")
    booking = asyncio.create_task(ctx.step("hotel", asyncio.sleep, 10 * ctx.attempt))
    in_time, _ = await asyncio.wait([booking], timeout=5)
    await ctx.step("thanks" if in_time else "complaint", len, "")
    await booking
    await ctx.wait_for_signal("confirmed")


async def test_a_warning_names_a_race_that_the_rerun_has_changed(ff) -> None:
    """`formerly=` alone would be bad advice: the complaint would get the result of the thanks."""
    run = ff.client.run((await ff.submit(hurried)).id)
    await run.cancel()
    await ff.advance(seconds=1)
    await run.rerun()
    await ff.advance(minutes=1)
    (line,) = [str(each) async for each in run.log(follow=False) if "is new" in str(each)]
    assert "repeating undone work has changed a race" in line


@app.task
async def limited(ctx: Context, way: str, how: str) -> None:
    await ctx.step("before", len, "")

    async def both_parts() -> None:
        await (ctx.call(hotel) if way == "call" else both(ctx, "hotel"))
        await ctx.step("slow", asyncio.sleep, 60)

    with contextlib.suppress(TimeoutError):
        if how == "wait_for":
            await asyncio.wait_for(both_parts(), 5)
        else:
            async with asyncio.timeout(5):
                await both_parts()
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("how", ["timeout", "wait_for"])
@pytest.mark.parametrize("way", ["call", "step"])
async def test_a_warning_names_undone_work_that_a_stored_time_limit_cuts_off(ff, way: str, how: str) -> None:
    run = ff.client.run((await ff.submit(limited, way, how)).id)
    await ff.advance(seconds=10)
    await run.cancel()
    await ff.advance(minutes=1)
    assert "book hotel" in happened and len(happened) == 2
    await run.rerun()
    await ff.advance(minutes=1)
    lines = [str(each) async for each in run.log(follow=False)]
    assert happened[2:] == [] and any("'hotel' was undone, and is not done again" in each for each in lines)

    await run.cancel()
    await ff.advance(minutes=1)
    await run.rerun(from_step="before")
    await ff.advance(minutes=1)
    assert happened[2:] == ["book hotel"]


async def reserve(ctx: Context) -> None:
    happened.append("try")
    if names["mail"] != "mail" and len(happened) < 3:
        raise ConnectionError


async def renamed(ctx: Context) -> None:
    await ctx.undo(names["mail"], len, "", formerly="mail")
    await ctx.using(retries=2, backoff="1m").step(names["mail"], reserve, ctx, formerly="mail")
    if ctx.attempt == 1:
        raise ConnectionError
    await ctx.step("fax", len, "")
    await ctx.wait_for_signal("confirmed")


RENAMED = {how: app.task(renamed, name=how, retries=1, on_changed_steps=how) for how in ("run", "ask")}


@pytest.mark.parametrize("how", RENAMED)
async def test_each_try_of_undone_work_under_its_new_name_is_expected(ff, how: str) -> None:
    run = ff.client.run((await ff.submit(RENAMED[how])).id)
    await run.cancel()
    await ff.advance(seconds=1)
    happened.clear()
    names["mail"] = "letter"
    await run.rerun()
    await ff.advance(minutes=10)
    assert happened == ["try"] * 3
    assert not [each async for each in run.log(follow=False) if "is new" in str(each)]
