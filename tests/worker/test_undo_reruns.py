"""A rerun does undone calls again, and keeps none that is undone in part."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric import App, Context, PermanentError
from flowfabric.contract.errors import JournalFull
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker import calls, kept_undos, undoing_called
from flowfabric.worker.isolation import Isolation
from flowfabric.worker.members import read_members
from tests.worker.travel import app, book, both, broken, happened, quote, release, reserve, undone


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    broken.clear()
    return app


@app.task
async def coach(ctx: Context) -> None:
    flow = app.workflow("coach")
    await ctx.call(flow.add(reserve, flow.add(quote).result))
    await ctx.wait_for_signal("confirmed")


async def test_a_member_is_undone_after_the_rerun_of_its_dependency(ff: Lab) -> None:
    """Its input cannot be read then, and its stored functions need none."""
    run = ff.client.run((await ff.submit(coach)).id)
    await ff.advance(minutes=2)
    flow = (await read_members(ff.backend, run.id))[0].execution.execution_id
    (first,) = [each for each in await read_members(ff.backend, flow) if each.execution.kind == "quote"]
    await ff.client.run(first.execution.execution_id).rerun()
    await ff.advance(seconds=1)
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release bus"]
    assert (await run.describe()).undoing.public_state is PublicState.COMPLETED


@app.task
async def reviewed(ctx: Context) -> None:
    booking = await ctx.step("flight", book, await ctx.step_key("flight"))
    await ctx.undo("flight", release, booking)
    await ctx.wait_for_signal("review", about=booking)


async def test_an_open_approval_of_an_undone_step_says_how_to_ask_anew(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(reviewed)).id)
    await run.cancel()
    await ff.advance(seconds=1)
    await run.rerun()
    await ff.advance(seconds=1)
    assert "rerun from the step 'review'" in (await run.describe()).failure.message
    await run.rerun(from_step="review")
    await ff.advance(seconds=1)
    await run.approve("review", by="anna")
    await ff.advance(seconds=1)
    assert await run.state() is PublicState.COMPLETED
    assert [each.split()[0] for each in happened] == ["book", "release"] * 2 + ["book"]
    assert len(set(happened)) == 5


@app.task
async def package(ctx: Context) -> None:
    await both(ctx, "flight")
    await both(ctx, "hotel")


@app.task
async def holiday(ctx: Context, way: str, is_first_life: bool = False) -> None:
    """Book a flight and a hotel with one call."""
    match way:
        case "call":
            await ctx.call(package)
        case "deep":
            await ctx.call(holiday, "returns")
        case "brief":
            await ctx.call(brief_holiday, "returns briefly")
        case "map" | "returns":
            await ctx.map(reserve, ["flight", "hotel"])
        case "returns briefly":
            await ctx.call(brief_package)
        case "wide":
            await ctx.map(reserve, ["flight", *["hotel"] * (undoing_called.ONE_BY_ONE_MAX + 1)])
        case "submit":
            await (await ctx.submit(package)).result()
        case "anew" if is_first_life:
            await ctx.call(package)
            await both(ctx, "visa")
            await ctx.begin_anew(way=way)
    if not way.startswith("returns"):
        await ctx.wait_for_signal("confirmed")


brief_package = app.task(package.function, name="brief_package", keep="1s")
brief_holiday = app.task(holiday.function, name="brief_holiday", keep="1s")


async def partly_undone(ff: Lab, way: str) -> tuple[Any, list[str]]:
    """Return a cancelled run whose flight could not be released, and its bookings."""
    run = ff.client.run((await ff.submit(holiday, way, is_first_life=True)).id)
    await ff.advance(seconds=1)
    booked = sorted(happened)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    assert len(undone()) == len(booked) - 1
    return run, booked


@pytest.mark.parametrize("way", ["call", "deep", "brief", "map", "wide", "submit", "anew"])
async def test_a_rerun_keeps_no_call_that_is_partly_undone(ff: Lab, way: str, monkeypatch) -> None:
    """It would succeed without its hotel. It fails instead, and each further undoing tries the flight alone."""
    monkeypatch.setattr(undoing_called, "ONE_BY_ONE_MAX", 5)
    run, booked = await partly_undone(ff, way)
    for released in ([], [], ["release flight"]):
        if released:
            broken.clear()
        await ff.advance(minutes=5)
        await run.rerun()
        await ff.advance(seconds=1)
        failure = (await run.describe()).failure
        assert failure.category == "not_undone" and "is undone only in part" in failure.message
        assert happened == released
    happened.clear()
    await run.rerun()
    await ff.advance(seconds=1)
    assert sorted(happened) == booked
    await run.cancel()
    await ff.advance(seconds=1)
    assert len(undone()) == len(booked)


async def test_such_a_rerun_is_reported_also_under_a_later_lease(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a limit has turned it back, its worker reads the journal before anything else."""
    run, _ = await partly_undone(ff, "call")
    start = Isolation.run

    def resumed(isolation: Isolation, attempt: Any) -> Any:
        attempt.held.lease = replace(attempt.lease, resumed=True)
        return start(isolation, attempt)

    monkeypatch.setattr(Isolation, "run", resumed)
    await run.rerun()
    await ff.advance(seconds=1)
    assert (await run.describe()).failure.category == "not_undone"


async def test_a_rerun_of_the_undoing_finishes_a_call(ff: Lab) -> None:
    run, booked = await partly_undone(ff, "deep")
    undoing = (await run.describe()).undoing
    assert undoing.failure.message == "not undone: the flight is gone"
    broken.clear()
    await ff.client.run(undoing.execution_id).rerun()
    await ff.advance(seconds=1)
    assert undone() == ["release flight"]
    await run.rerun()
    await ff.advance(seconds=1)
    assert sorted(happened) == booked


async def test_an_undoing_that_is_cancelled_before_it_notes_a_call(ff: Lab) -> None:
    """All of the call is undone by then. The next undoing only notes that."""
    run = ff.client.run((await ff.submit(holiday, "call")).id)
    store, cancelled = ff.backend.step.store, []

    async def cancel_first(command: Any) -> Any:
        if not cancelled and any(step.name == "package" for step in command.steps):
            cancelled.append(await ff.client.run(command.execution_id).cancel())
        return await store(command)

    ff.backend.step.store = cancel_first
    await run.cancel()
    await ff.advance(seconds=1)
    assert cancelled and undone() == ["release hotel", "release flight"]
    for booked in ([], ["book flight", "book hotel"]):
        await run.rerun()
        await ff.advance(seconds=1)
        assert happened == booked


@app.task
async def commuter(ctx: Context, way: str, pause: int = 0, trips: int = 0) -> None:
    """Have a ticket booked in each of two lives, and register nothing."""
    if trips < 2:
        await ctx.step("day", happened.append, f"book day {trips}")
        await (
            ctx.call(reserve, f"{trips}")
            if way == "call"
            else (await ctx.submit(reserve, f"{trips}")).result()
        )
        await asyncio.sleep(pause)  # sleeps: by virtual time
        await ctx.begin_anew(way=way, pause=pause, trips=trips + 1)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("way", ["call", "submit"])
@pytest.mark.parametrize("bytes_max", [calls.KEPT_BYTES_MAX, 0])
async def test_a_rerun_goes_back_to_a_call_from_before_it_began_anew(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, way: str, bytes_max: int
) -> None:
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", bytes_max)
    run = ff.client.run((await ff.submit(commuter, way)).id)
    for _ in range(2):
        await run.cancel()
        await ff.advance(seconds=1)
        assert undone() == ["release 1", "release 0"]
        await run.rerun()
        await ff.advance(seconds=1)
        assert happened == ["book 0", "book day 1", "book 1"]


async def test_without_room_for_earlier_steps_a_run_goes_on_and_its_rerun_warns(ff: Lab) -> None:
    restart = ff.backend.step.restart

    async def refuse(command: Any) -> Any:
        if command.can_be_undone:
            raise JournalFull("no room")
        return await restart(command)

    ff.backend.step.restart = refuse
    run = ff.client.run((await ff.submit(commuter, "call", pause=1)).id)
    await ff.advance(seconds=5)
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release 1", "release 0"]
    await run.rerun()
    await ff.advance(seconds=1)
    lines = [str(each) async for each in run.log(follow=False)]
    assert not happened and sum("'reserve' was undone and is not made again" in each for each in lines) == 1


@app.task
async def two_lives(ctx: Context, way: str, life: int = 0) -> None:
    if life == 0:
        await both(ctx, "visa")
    elif way == "unfinished call":
        flow = app.workflow("waiting")
        await ctx.call(flow.after(flow.add(reserve, "flight")).add(quote))
    elif life == 1:
        await (ctx.call(reserve, "flight") if way == "call" else both(ctx, "flight"))
    if life == 0 or (life == 1 and way == "third life"):
        await ctx.begin_anew(way=way, life=life + 1)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("way", ["step", "call", "unfinished call", "third life"])
async def test_a_rerun_does_not_go_back_past_a_deed_that_is_not_undone(ff: Lab, way: str) -> None:
    """It would book the flight again, and forget the first one."""
    run = ff.client.run((await ff.submit(two_lives, way)).id)
    await ff.advance(seconds=1)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release visa"]
    broken.clear()
    await run.rerun()
    await ff.advance(seconds=1)
    assert (await run.describe()).failure.category == "not_undone" and happened == ["release flight"]
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == ["release flight", "book visa", "book flight"]


@app.task
async def kept_call(ctx: Context, life: int = 0) -> None:
    """Each life calls `booker`. Only the middle one has something to undo."""
    found = await ctx.call(booker, f"life {life}")
    assert found == f"life {life}"
    if life == 1:
        await ctx.call(reserve, "flight")
        await both(ctx, "visa")
    await ctx.sleep("a moment", "1s")
    if life < 2:
        await ctx.begin_anew(life=life + 1)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("bytes_max", [calls.KEPT_BYTES_MAX, 0])
async def test_a_rerun_that_goes_back_has_the_calls_of_that_life(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, bytes_max: int
) -> None:
    """It does not make them again, and a later undoing knows them as calls of that life."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", bytes_max)
    run = ff.client.run((await ff.submit(kept_call)).id)
    broken.add("flight")
    for released, booked in (([], []), (["release flight"], ["book flight"])):
        await ff.advance(seconds=5)
        await run.cancel()
        await ff.advance(seconds=1)
        assert undone() == ["release visa", *released]
        broken.clear()
        await run.rerun()
        await ff.advance(seconds=5)
        assert happened == [*booked, "book visa", "book life 2"]


@app.task
async def shopping(ctx: Context) -> None:
    await ctx.map(buy, ["bread", "caviar"], return_exceptions=True)
    await ctx.wait_for_signal("confirmed")


@app.task
async def buy(ctx: Context, what: str) -> None:
    if what == "caviar":
        raise PermanentError("sold out")
    await both(ctx, what)


async def test_a_rerun_repeats_an_undone_map_whose_outcomes_were_too_large_to_store(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    run = ff.client.run((await ff.submit(shopping)).id)
    await run.cancel()
    await ff.advance(seconds=1)
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == ["book bread", "release bread", "book bread"]


async def test_a_rerun_from_a_partly_undone_call_makes_it_anew(ff: Lab) -> None:
    run, booked = await partly_undone(ff, "call")
    await run.rerun(from_step="package")
    await ff.advance(seconds=1)
    await run.signal("confirmed")
    await ff.advance(seconds=1)
    assert sorted(happened) == booked and await run.state() is PublicState.COMPLETED


@app.task
async def surveyed(ctx: Context, way: str) -> None:
    flow = app.workflow("survey")
    last = flow.after(flow.add(quote)).add(offer, "bus")
    offers = await (ctx.map(offer, ["ship", "bus"]) if way == "map" else ctx.call(last))
    await ctx.undo("offers", lambda: happened.append(f"release {offers}"))
    await ctx.wait_for_signal("confirmed")


@app.task
async def offer(what: str) -> dict[str, Any]:
    if what in broken:
        raise PermanentError("no offer")
    return {what: 1}


@pytest.mark.parametrize("way", ["map", "workflow"])
async def test_an_undoing_takes_no_outcomes_for_a_result_that_a_rerun_has_lost(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """Only a `map` that takes failures has outcomes. Others have no result once a member has failed."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    run = ff.client.run((await ff.submit(surveyed, way)).id)
    await ff.advance(minutes=2)
    (flow,) = await read_members(ff.backend, run.id)
    *_, member = (
        each.execution
        for each in await read_members(ff.backend, flow.execution.execution_id)
        if not each.is_flow
    )
    broken.add("bus")
    await ff.client.run(member.execution_id).rerun()
    await ff.advance(seconds=1)
    await run.cancel()
    await ff.advance(seconds=1)
    message = (await run.describe()).undoing.failure.message
    assert not happened and "needs that call completed" in message and "ValidationError" not in message


@app.task
async def bundled(ctx: Context, tries: int, begins_anew: bool) -> None:
    """One function releases all that the steps inside of a step have booked."""

    async def hotel() -> None:
        await ctx.step("hotel", book, await ctx.step_key("hotel"))

    async def bundle() -> None:
        await ctx.step("flight", book, "flight")
        await ctx.using(retries=1, backoff="1s").step("stay", hotel)
        counted.append(None)
        if len(counted) < tries:
            raise ConnectionError

    if tries:
        await ctx.using(retries=1, backoff="1s").step("bundle", bundle)
        await ctx.undo("bundle", release, "bundle")
    if begins_anew:
        await ctx.begin_anew(tries=0, begins_anew=False)
    await ctx.wait_for_signal("confirmed")


counted: list[None] = []


@pytest.mark.parametrize("begins_anew", [False, True])
@pytest.mark.parametrize("tries", [1, 2])
async def test_a_rerun_repeats_the_steps_inside_of_an_undone_one(
    ff: Lab, tries: int, begins_anew: bool
) -> None:
    counted.clear()
    run = ff.client.run((await ff.submit(bundled, tries, begins_anew)).id)
    await ff.advance(seconds=5)
    first = [*happened]
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release bundle"]
    await run.rerun()
    await ff.advance(seconds=5)
    assert len(happened) == 2 and happened[0] == first[0] == "book flight"
    assert happened[1] != first[1], "it has a new key"


PARTS = ["flight", "hotel", "car"]


@app.task
async def booker(what: str) -> str:
    return await book(what)


@app.task
async def tour(ctx: Context, way: str, begins_anew: bool = False) -> None:
    """Register three undo functions under one name."""

    async def book_all(*, registers: bool = False) -> None:
        for part in PARTS:
            await book(part)
            if registers:
                await ctx.undo("booker", release, part)

    async def around() -> None:
        await book("flight")
        for part in PARTS[1:]:
            await both(ctx, part)

    match way:
        case "one step":
            await ctx.step("booker", book_all)
            for part in PARTS:
                await ctx.undo("booker", release, part)
        case "inside":
            await ctx.step("booker", book_all, registers=True)
        case "around":
            await ctx.step("booker", around)
            await ctx.undo("booker", release, "flight")
        case "loop":
            for part in PARTS:
                await ctx.undo("booker", release, await ctx.call(booker, part))
        case "before each call":
            for part in PARTS:
                await ctx.undo("booker", release, part)
                await ctx.call(booker, part)
    if begins_anew:
        await ctx.begin_anew(way="waits")
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("stuck", PARTS)
@pytest.mark.parametrize(
    ("way", "begins_anew", "stored_max"),
    [
        ("one step", False, 9),
        ("inside", False, 9),
        ("loop", False, 9),
        ("loop", True, 9),
        ("loop", False, 2),
        ("before each call", False, 9),
    ],
)
async def test_a_rerun_keeps_no_name_with_only_some_of_its_functions_done(
    ff: Lab, monkeypatch: pytest.MonkeyPatch, way: str, begins_anew: bool, stored_max: int, stuck: str
) -> None:
    monkeypatch.setattr(kept_undos, "COUNT_MAX", stored_max)
    run = ff.client.run((await ff.submit(tour, way, begins_anew)).id)
    broken.add(stuck)
    await run.cancel()
    await ff.advance(seconds=1)
    assert len(undone()) == len(PARTS) - 1
    broken.clear()
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == [f"release {stuck}"]
    assert "is undone only in part" in (await run.describe()).failure.message
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened[1:] == [f"book {each}" for each in PARTS]


@pytest.mark.parametrize("begins_anew", [False, True])
async def test_a_rerun_repeats_no_step_around_an_undone_one_that_is_not_undone(
    ff: Lab, begins_anew: bool
) -> None:
    run = ff.client.run((await ff.submit(tour, "around", begins_anew)).id)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    assert undone() == ["release car", "release hotel"]
    await run.rerun()
    await ff.advance(seconds=1)
    assert not happened and (await run.describe()).failure.category == "not_undone"


async def test_a_rerun_from_the_middle_of_a_loop_forgets_no_function(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(tour, "loop")).id)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    broken.clear()
    await run.rerun(from_step="booker (2)")
    await ff.advance(seconds=1)
    assert undone() == ["release car", "release hotel", "release flight"]
    await run.rerun()
    await ff.advance(seconds=1)
    assert happened == [f"book {each}" for each in PARTS]


@pytest.fixture
def all_outside(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(tmp_path))
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS_FROM", "8")


async def test_the_records_of_an_undoing_may_be_outside_of_the_store(all_outside: None, ff: Lab) -> None:
    run = ff.client.run((await ff.submit(tour, "loop")).id)
    broken.add("flight")
    await run.cancel()
    await ff.advance(seconds=1)
    await run.rerun()
    await ff.advance(seconds=1)
    assert (await run.describe()).failure.category == "not_undone"


@pytest.mark.parametrize("way", ["one step", "inside", "loop", "before each call"])
async def test_a_rerun_from_such_a_name_does_all_of_it_anew(ff: Lab, way: str) -> None:
    run = ff.client.run((await ff.submit(tour, way)).id)
    broken.add("hotel")
    await run.cancel()
    await ff.advance(seconds=1)
    happened.clear()
    await run.rerun(from_step="booker")
    await ff.advance(seconds=1)
    assert happened == [f"book {each}" for each in PARTS]


@app.task
async def ordered(ctx: Context) -> None:
    await ctx.step("before", book, "nothing")
    await both(ctx, "parts")
    await ctx.wait_for_signal("delivered")
    await both(ctx, "fitter")
    await ctx.wait_for_signal("confirmed")


async def test_a_rerun_names_the_answers_that_it_keeps_behind_an_undone_step(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(ordered)).id)
    for operation in (
        partial(run.signal, "delivered"),
        run.cancel,
        run.rerun,
        partial(run.signal, "confirmed"),
    ):
        await operation()
        await ff.advance(seconds=1)
    (line,) = [str(each) async for each in run.log(follow=False) if "are kept" in str(each)]
    assert "'parts' was undone" in line and "are kept: 'delivered'. If" in line


@app.task
async def two_steps(ctx: Context) -> None:
    await both(ctx, "flight")
    await both(ctx, "hotel")
    await ctx.wait_for_signal("confirmed")


async def test_a_step_whose_function_has_failed_is_not_done_again(ff: Lab) -> None:
    broken.add("hotel")
    await (run := await ff.submit(two_steps)).cancel()
    assert undone() == ["release flight"]
    await ff.client.run(run.id).rerun()
    await ff.advance(seconds=1)
    assert happened == ["book flight"]
