"""A rerun of a run that has succeeded undoes only its own work, also if it keeps the steps before one."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric import App, Context, PermanentError
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker.members import read_members

app = App("success")
booked: list[str] = []
released: list[str] = []
WAYS = ["after", "before", "lambda", "inside", "late", "call", "call with function", "other name"]


@pytest.fixture
def flowfabric_app() -> App:
    booked.clear()
    released.clear()
    return app


async def book(key: str) -> str:
    booked.append(key)
    return key


async def release(key: str) -> None:
    released.append(key)


async def book_inside(ctx: Context, name: str, key: str) -> None:
    await ctx.undo(name, release, await book(key))


@app.task(keep="1m")
async def reserve(ctx: Context, key: str) -> None:
    await ctx.undo("book", release, await ctx.step("book", book, key))


@app.task
async def travel(ctx: Context, way: str) -> None:
    keys: dict[str, str] = {}
    for name in ("flight", "hotel"):
        key = keys[name] = await ctx.step_key(name)
        if way in ("before", "call with function"):
            await ctx.undo(name, release, key)
        elif way == "lambda":
            await ctx.undo(name, lambda key=key: released.append(key))
        if way.startswith("call"):
            await ctx.call(reserve.using(name=name), key)
        else:
            await ctx.step(name, *((book_inside, ctx, name) if way == "inside" else (book,)), key)
        if way in ("after", "other name"):
            await ctx.undo(name if way == "after" else f"release {name}", release, key)
    for name, key in keys.items() if way == "late" else ():
        await ctx.undo(name, release, key)
    if not (await ctx.wait_for_signal("mail", about="the tickets")).approved:
        raise PermanentError("the mail has bounced")


async def finish(ff: Lab, run: Any, how: str) -> None:
    await ff.advance(seconds=1)
    await (run.cancel() if how == "cancel" else getattr(run, how)("mail", by="anna"))
    await ff.advance(minutes=1)


@pytest.mark.parametrize(("from_step", "again"), [("", 2), ("hotel", 1), ("mail", 0)])
@pytest.mark.parametrize("way", WAYS)
async def test_the_success_stays(ff: Lab, way: str, from_step: str, again: int) -> None:
    run = await ff.client.submit(travel, way)
    await finish(ff, run, "approve")
    await run.rerun(from_step=from_step)
    await finish(ff, run, "cancel")
    assert (released[::-1], len(released)) == (booked[2:], again)
    if way != "other name":  # a rerun repeats only the named steps
        await run.rerun()
        await finish(ff, run, "reject")
        assert (sorted(released), len(released)) == (sorted(booked[2:]), 2 * again)
    undoing = (await run.describe()).undoing
    assert undoing is None or undoing.public_state is PublicState.COMPLETED


@app.task
async def agency(ctx: Context, way: str) -> None:
    await ctx.call(travel, way)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("from_step", ["hotel", "mail"])
@pytest.mark.parametrize("way", WAYS)
async def test_a_caller_undoes_all_of_the_second_success(ff: Lab, way: str, from_step: str) -> None:
    caller = await ff.submit(agency, way)
    run = ff.client.run((await read_members(ff.backend, caller.id))[0].execution.execution_id)
    await finish(ff, run, "approve")
    await run.rerun(from_step=from_step)
    await finish(ff, run, "approve")
    await ff.advance(hours=1)
    await finish(ff, caller, "cancel")
    assert {booked[0], booked[-1]} <= set(released)
    assert len(released) == len(set(released))


@app.task
async def second_try(ctx: Context) -> None:
    async def book_later() -> str:
        if not booked:
            raise ConnectionError(await book("in vain"))
        return await book(str(len(booked)))

    await ctx.undo("hotel", release, await ctx.using(retries=1, backoff="10ms").step("hotel", book_later))
    await ctx.wait_for_signal("mail", about="the tickets")


async def test_a_rerun_from_a_later_try(ff: Lab) -> None:
    run = await ff.client.submit(second_try)
    await finish(ff, run, "approve")
    await run.rerun(from_step="hotel: try 2")
    await finish(ff, run, "cancel")
    assert released == ["2"]


@app.task
async def registers_late(ctx: Context) -> None:
    async def package() -> None:
        key = await ctx.step("hotel", book, str(len(booked)))
        if key != "0":
            raise PermanentError("it does not come to its registration")
        await ctx.undo("hotel", release, key)

    await ctx.step("package", package)


async def test_an_inner_registration_is_not_for_the_repeated_step(ff: Lab) -> None:
    await ff.client.run((await ff.submit(registers_late)).id).rerun(from_step="package")
    await ff.advance(minutes=1)
    assert (booked, released) == (["0", "1"], [])


@app.task
async def tour(ctx: Context, pause: int, legs: int = 3) -> None:
    await ctx.call(reserve, await ctx.step("key", lambda: str(len(booked))))
    await ctx.sleep("rest", pause)
    if legs > 1:
        await ctx.begin_anew(pause=pause, legs=legs - 1)


@app.task
async def guide(ctx: Context, pause: int) -> None:
    await ctx.call(tour, pause)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("pause", [0, 1])
@pytest.mark.parametrize(("from_step", "present"), [("rest", "012"), ("key", "013"), ("", "345")])
async def test_a_caller_undoes_kept_calls_of_earlier_lives(
    ff: Lab, pause: int, from_step: str, present: str
) -> None:
    caller = await ff.submit(guide, pause)
    await ff.advance(seconds=10)
    run = ff.client.run((await read_members(ff.backend, caller.id))[0].execution.execution_id)
    await run.rerun(from_step=from_step)
    await ff.advance(seconds=10)
    await finish(ff, caller, "cancel")
    assert "".join(reversed(released)) == present
