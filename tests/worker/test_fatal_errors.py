"""A result that cannot be read or stored is no failure of its step: `except Exception` takes no other way for it."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress

import pytest

from flowfabric import App, Context, SyncContext, TaskFailed
from flowfabric.contract import limits
from flowfabric.worker import calls

app = App("unreadable")
done: list[str] = []
deployed: list[bool] = []


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    deployed.clear()
    return app


def charge() -> str:
    done.append("charge")
    return "receipt" * 20_000


def charge_in_cents() -> int:
    """The same step after a deploy."""
    return 5


def current_charge():
    return charge_in_cents if deployed else charge


@app.task
async def caught(ctx: Context) -> None:
    try:
        await ctx.step("charge", current_charge())
    except Exception:
        await ctx.step("apologise", done.append, "apologise")
        return
    await ctx.wait_for_signal("ship")


@app.task
def caught_plainly(ctx: SyncContext) -> None:
    try:
        ctx.step("charge", current_charge())
    except Exception:
        ctx.step("apologise", done.append, "apologise")
        return
    ctx.wait_for_signal("ship")


@app.task
async def collected(ctx: Context) -> None:
    (found,) = await asyncio.gather(ctx.step("charge", current_charge()), return_exceptions=True)
    if isinstance(found, str):
        await ctx.wait_for_signal("ship")


@app.task
async def grouped(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("charge", current_charge()))
    await ctx.wait_for_signal("ship")


TASKS = [caught, caught_plainly, collected, grouped]


@pytest.mark.parametrize("task", TASKS)
async def test_a_result_of_another_type_fails_the_run(ff, task) -> None:
    run = await ff.submit(task)
    await ff.advance(seconds=1)
    deployed.append(True)
    await run.signal("ship")
    with pytest.raises(TaskFailed) as failed:
        await run.result()
    assert (failed.value.category, done) == ("step_decode_error", ["charge"])


def annotated_wrongly() -> int:
    return charge()


@pytest.mark.parametrize("task", TASKS)
async def test_a_wrong_annotation_fails_the_first_start_too(ff, task, monkeypatch) -> None:
    monkeypatch.setitem(globals(), "current_charge", lambda: annotated_wrongly)
    with pytest.raises(TaskFailed) as failed:
        await (await ff.submit(task)).result()
    assert (failed.value.category, done) == ("step_decode_error", ["charge"])


@pytest.fixture
def place(tmp_path, monkeypatch):
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path / "place"))
    (tmp_path / "place").mkdir()
    return tmp_path / "place"


@pytest.mark.parametrize("task", TASKS)
async def test_a_large_result_that_is_missing_is_waited_for(place, ff, task) -> None:
    run = await ff.submit(task)
    await ff.advance(seconds=1)
    away = place.rename(place.with_name("away"))
    place.mkdir()
    await run.signal("ship")
    await ff.advance(seconds=30)
    assert await run.state not in ("completed", "failed")
    shutil.copytree(away, place, dirs_exist_ok=True)
    await run.result()
    assert done == ["charge"]


@app.task
async def asks(ctx: Context) -> None:
    with suppress(Exception):
        await ctx.wait_for_signal("ship", about=len(deployed))
        return
    await ctx.step("apologise", done.append, "apologise")


@app.task
async def chooses(ctx: Context) -> None:
    with suppress(Exception):
        await ctx.first("way", **{"new" if deployed else "old": 0})
        await ctx.wait_for_signal("ship", about=0)
        return
    await ctx.step("apologise", done.append, "apologise")


@pytest.mark.parametrize(("task", "category"), [(asks, "about_changed"), (chooses, "choice_changed")])
async def test_new_code_that_contradicts_the_run_fails_it(ff, task, category) -> None:
    run = await ff.submit(task)
    await ff.advance(seconds=1)
    deployed.append(True)
    await run.approve(by="anna")
    with pytest.raises(TaskFailed) as failed:
        await run.result()
    assert (failed.value.category, done) == (category, [])


@app.task
async def mails(ctx: Context) -> None:
    for number in range(20):
        with suppress(Exception):
            await ctx.step(f"mail {number}", done.append, "mail")


async def test_no_step_follows_one_that_found_no_room(ff, monkeypatch) -> None:
    monkeypatch.setattr(limits, "STEPS_MAX", 5)
    with pytest.raises(TaskFailed) as failed:
        await (await ff.submit(mails)).result()
    assert (failed.value.category, len(done)) == ("journal_full", 6)


@app.task
async def refunds(ctx: Context) -> None:
    receipt = await ctx.step("charge", charge)
    await ctx.undo("charge", lambda: done.append(receipt[:7]))
    await ctx.wait_for_signal("ship")


async def test_an_undoing_waits_for_a_missing_result(place, ff) -> None:
    run = await ff.submit(refunds)
    await ff.advance(seconds=1)
    away = place.rename(place.with_name("away"))
    place.mkdir()
    await run.cancel()
    await ff.advance(seconds=30)
    shutil.copytree(away, place, dirs_exist_ok=True)
    await ff.advance(minutes=2)
    assert done == ["charge", "receipt"]


@app.task(retries=1)
async def misreads(ctx: Context) -> None:
    async def as_text() -> str:
        return "text"

    async def as_number() -> int:
        return 1

    async def pay() -> None:
        ctx.log.info(f"paid in attempt {ctx.attempt}")

    reading = ctx.step("read", as_number if ctx.fencing_token == 2 else as_text)
    if ctx.fencing_token == 1:
        await reading
        await ctx.delay(1)
    await asyncio.gather(reading, ctx.step("pay", pay), return_exceptions=True)


async def test_a_step_that_waits_for_its_turn_does_not_begin_after_a_fatal_error(ff) -> None:
    run = await ff.submit(misreads)
    await run.result()
    assert await run.log() == ["paid in attempt 1"]


@app.task
async def book(ctx: Context) -> str:
    return "seat" * 40_000


@app.task
async def travel(ctx: Context) -> None:
    booked: list[str] = []
    await ctx.undo("book", done.extend, booked)
    with suppress(Exception):
        booked.append((await ctx.call(book))[:4])
    await ctx.wait_for_signal("confirmed")


async def test_an_undoing_waits_for_a_result_that_is_missing(place, ff, monkeypatch) -> None:
    """Without it the task's replay would not fill its list, and nothing would be undone."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    run = await ff.submit(travel)
    await ff.advance(seconds=1)
    away = place.rename(place.with_name("away"))
    place.mkdir()
    await run.cancel()
    await ff.advance(seconds=20)
    shutil.copytree(away, place, dirs_exist_ok=True)
    await ff.advance(minutes=2)
    assert done == ["seat"]
