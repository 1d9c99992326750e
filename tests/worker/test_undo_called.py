"""What a run has called is undone with it, the last thing first, at any depth."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.client.merged_results import read_result
from flowfabric.contract.errors import ExecutionNotTerminal, FlowAlreadyTerminal
from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.flow import FlowCancel
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.relations import CancellationPolicy
from flowfabric.contract.states import LaneState, PublicState
from flowfabric.testing import Lab
from flowfabric.worker import ended_handler
from flowfabric.worker.journal import Journal
from flowfabric.worker.members import read_members
from tests.worker.travel import app, book, both, broken, happened, quote, release, reserve, undone


@app.task
async def agency(ctx: Context, what: str) -> str:
    """Undo nothing itself."""
    return await ctx.call(reserve, what)


@app.task
async def courier(ctx: Context, what: str) -> None:
    """Have something done that goes on by itself."""
    await both(ctx, "envelope")
    await ctx.submit(reserve, what)


def tour() -> Any:
    flow = app.workflow("tour")
    bus = flow.add(reserve.using(name="bus"), what="bus")
    return flow.add(reserve.using(name="guide"), what=bus.result)


@app.task
async def travel(ctx: Context, way: str, ends: str = "waits") -> None:
    await both(ctx, "visa")
    match way:
        case "call":
            await ctx.call(reserve, "flight")
        case "deep":
            await ctx.call(agency, "flight")
        case "map":
            await ctx.map(reserve, ["flight"])
        case "submit":
            await (await ctx.submit(reserve, "flight")).result()
        case "courier":
            await ctx.call(courier, "flight")
        case "own":
            await ctx.undo("reserve", happened.append, "told the agency")
            await ctx.call(reserve, "flight")
    await both(ctx, "hotel")
    if ends == "fails":
        raise PermanentError("no money")
    if ends == "waits":
        await ctx.wait_for_signal("confirmed")


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    broken.clear()
    return app


@pytest.mark.parametrize("way", ["call", "deep", "map", "submit"])
@pytest.mark.parametrize("ends", ["waits", "fails"])
async def test_with_its_caller(ff: Lab, way: str, ends: str) -> None:
    """However it was called, and whether the caller fails or is cancelled; a task that has succeeded is not undone."""
    await ff.submit(travel, way=way, ends="well")
    assert undone() == []
    run = await ff.submit(travel, way=way, ends=ends)
    if ends == "waits":
        await run.cancel()
    assert undone() == ["release hotel", "release flight", "release visa"]


async def test_a_workflow(ff: Lab) -> None:
    """Its parts are undone in turn, and all parts of a map at once."""
    run = await ff.submit(holidays)
    await run.cancel()
    found = undone()
    assert (found[:2], sorted(found[2:])) == (["release bus"] * 2, ["release ship", "release train"])


@app.task
async def holidays(ctx: Context) -> None:
    await ctx.map(reserve, ["train", "ship"])
    await ctx.call(tour())
    await ctx.wait_for_signal("confirmed")


async def test_the_caller_says_how(ff: Lab) -> None:
    """Then the called task is not asked, as it would undo the same twice."""
    run = await ff.submit(travel, way="own")
    await run.cancel()
    assert undone() == ["release hotel", "told the agency", "release visa"]


async def test_what_goes_on_by_itself(ff: Lab) -> None:
    """A task that was submitted is no part of what its caller did, once that has succeeded."""
    run = await ff.submit(travel, way="courier")
    await run.cancel()
    assert undone() == ["release hotel", "release envelope", "release visa"]


async def test_a_submit_that_was_not_stored_stops_the_handler(ff: Lab) -> None:
    """The submitted task's result does not stand in for its id."""
    store, ended = ff.backend.step.store, []

    async def cancel_first(command: Any) -> Any:
        if not ended and any(step.name == "reserve" for step in command.steps):
            ended.append(command.execution_id)
            await asyncio.sleep(1)  # sleeps: by virtual time, while the submitted task runs
            await ff.client.run(command.execution_id).cancel()
        return await store(command)

    ff.backend.step.store = cancel_first
    run = await ff.submit(travel, way="submit")
    await ff.advance(hours=25)  # undoing waits until the lease has run out
    assert undone() == ["release flight", "release visa"]
    undoing = (await ff.client.run(run.id).describe()).undoing
    assert (await ff.client.run(undoing.execution_id).state()) is PublicState.COMPLETED


async def test_it_is_done_again_and_undone_again(ff: Lab) -> None:
    """All at one instant: a rerun does again what was undone, and only that is undone later."""
    run = await ff.submit(travel, way="deep")
    again = ff.client.run(run.id)
    for _ in range(3):
        assert happened == ["book visa", "book flight", "book hotel"]
        happened.clear()
        await run.cancel()
        assert undone() == ["release hotel", "release flight", "release visa"]
        await again.rerun()
        await ff.advance()


async def test_a_failure_is_listed_and_tried_again(ff: Lab) -> None:
    """Everything else is undone meanwhile; what is left is so with the next rerun, or when the run fails again."""
    run = await ff.submit(travel, way="deep")
    broken.update(("flight", "visa"))
    await run.cancel()
    assert undone() == ["release hotel"]
    undoing = (await ff.client.run(run.id).describe()).undoing
    assert undoing is not None and undoing.execution_id is not None and undoing.failure is not None
    assert undoing.public_state is PublicState.FAILED
    assert "the flight is gone" in undoing.failure.message and "the visa is gone" in undoing.failure.message
    broken.remove("visa")
    await ff.client.run(undoing.execution_id).rerun()
    await ff.advance()
    assert undone() == ["release visa"]
    broken.clear()
    await ff.client.run(run.id).rerun()
    await ff.advance()
    assert happened == ["book visa", "book hotel"]  # after the flight
    await run.cancel()
    assert undone() == ["release hotel", "release visa", "release flight"]


@app.task
async def slow(ctx: Context) -> None:
    await both(ctx, "ferry")
    await ctx.step("crossing", asyncio.sleep, 60)


@app.task
async def crossing(ctx: Context) -> None:
    await ctx.call(slow)


@app.task
async def stop(ctx: Context, how: str) -> None:
    """Cancel its own workflow in the middle of `slow`."""
    await asyncio.sleep(30)  # sleeps: by virtual time
    flow_id = (
        await labs[-1].backend.execution.read_info(ExecutionReadInfo(execution_id=ctx.execution_id))
    ).flow_id
    await labs[-1].backend.flow.cancel(
        FlowCancel(flow_id=flow_id, cancellation_policy=CancellationPolicy(how))
    )


labs: list[Lab] = []


@pytest.mark.parametrize("policy", ["cancel_pending", "cancel_flow_only"])
async def test_a_task_that_may_finish_after_its_caller_is_undone(ff: Lab, policy: str) -> None:
    """The caller only waits, so it is cancelled at once. Its undoing waits for the task that still runs."""
    labs.append(ff)
    flow = app.workflow("trip")
    flow.add(crossing)
    flow.add(stop, how=policy)
    await ff.submit(flow)
    await ff.advance(minutes=2)
    assert happened == ["book ferry", "release ferry"]


@app.task
async def late(ctx: Context) -> None:
    await ctx.step("queue", asyncio.sleep, 60)
    await both(ctx, "ferry")


@app.task
async def journey(ctx: Context, depth: int, seconds: int) -> None:
    """Book a train at the top, which takes `seconds` to give back."""
    if seconds >= 0:
        await ctx.undo("train", release_slowly, await ctx.step("train", book, "train"), seconds)
    await (ctx.call(journey, depth - 1, -1) if depth else ctx.call(late))


async def release_slowly(what: str, seconds: int) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    await release(what)


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("seconds", [0, 45])
async def test_a_task_that_registers_only_after_its_callers_end(ff: Lab, depth: int, seconds: int) -> None:
    """Each deed is undone once, whether the undoing of a task above is under way by then or has ended."""
    labs.append(ff)
    flow = app.workflow("trip")
    flow.add(journey, depth, seconds)
    flow.add(stop, how="cancel_pending")
    await ff.submit(flow)
    await ff.advance(minutes=3)
    assert sorted(happened) == ["book ferry", "book train", "release ferry", "release train"]


@app.task
async def booked_twice(ctx: Context) -> None:
    await both(ctx, "ferry")
    await ctx.step("crossing", asyncio.sleep, 60)
    raise PermanentError("no passport")


async def test_a_late_copy_of_a_reruns_first_request_forgets_nothing(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rerun has the undone steps forgotten, does them again, and is undone again."""
    sent, call = [], Journal._call
    monkeypatch.setattr(Journal, "_call", lambda own, command: sent.append(command) or call(own, command))
    run = await ff.submit(booked_twice)
    await ff.advance(seconds=10)
    await run.cancel()
    await ff.advance(minutes=2)
    await ff.client.run(run.id).rerun()
    await ff.advance(seconds=10)
    await ff.backend.step.store(next(each for each in sent if each.forget))
    await ff.advance(minutes=2)
    assert happened == ["book ferry", "release ferry"] * 2


@app.task
async def paid(ctx: Context, how: str) -> None:
    async def local() -> None:
        await release_slowly("ferry", 20)

    await ctx.step("ferry", book, "ferry")
    await (ctx.undo("ferry", local) if how == "local" else ctx.undo("ferry", release_slowly, "ferry", 20))
    if how == "anew":
        await ctx.begin_anew(how="stored")
    await ctx.wait_for_signal("never")


@pytest.mark.parametrize("how", ["stored", "local", "anew"])
@pytest.mark.parametrize("seconds", [5, 120])
async def test_a_rerun_that_ends_before_it_begins_undoes_nothing_again(
    ff: Lab, how: str, seconds: int
) -> None:
    """The workflow's rerun does not wait for the first undoing. The next rerun has deeds of its own."""
    run = ff.client.run((await ff.submit(app.workflow("trip").add(paid, how))).id)
    await ff.advance(seconds=1)
    booked = len(happened)
    await run.cancel()
    await ff.advance(seconds=seconds)
    for is_begun in (False, True):
        await run.rerun()
        if is_begun:
            await ff.advance(seconds=1)
        await run.cancel()
        await ff.advance(minutes=3)
        assert happened == (["book ferry"] * booked + ["release ferry"] * booked) * (1 + is_begun)


@app.task
async def dealer(ctx: Context) -> str:
    await ctx.sleep("thinking", "1m")
    await both(ctx, "seat")
    return "bus"


@app.task
async def haggler(ctx: Context) -> None:
    await ctx.undo("dealer", release, await ctx.call(dealer))
    await ctx.wait_for_signal("never")


async def test_an_undone_call_does_not_stand_in_for_the_one_that_a_rerun_has_begun(ff: Lab) -> None:
    """Nor does its task undo it, now that the caller's own registration is forgotten."""
    run = ff.client.run((await ff.submit(haggler)).id)
    await ff.advance(minutes=2)
    for operation in (run.cancel, run.rerun, run.cancel):
        await operation()
        await ff.advance(seconds=5)
    assert (await run.describe()).undoing.public_state is PublicState.COMPLETED
    assert happened == ["book seat", "release bus"]


@app.task
async def stubborn(ctx: Context) -> None:
    await ctx.undo("ferry", release_slowly, await ctx.step("ferry", book, "ferry"), 20)
    await ctx.wait_for_signal("never")


async def failed_undoing(ff: Lab, workflow: Any) -> tuple[Any, Any, Any]:
    """Return a cancelled workflow, its last member, and the undoing of that, which would succeed now."""
    flow = ff.client.run((await ff.submit(workflow)).id)
    await ff.advance(minutes=2)
    member = ff.client.run((await read_members(ff.backend, flow.id))[-1].execution.execution_id)
    broken.add("ferry")
    await flow.cancel()
    await ff.advance(minutes=1)
    broken.clear()
    return flow, member, ff.client.run((await member.describe()).undoing.execution_id)


async def test_an_undoing_is_not_rerun_beside_a_later_one(ff: Lab) -> None:
    flow, member, first = await failed_undoing(ff, app.workflow("trip").add(stubborn))
    for operation in (flow.rerun, flow.cancel, flow.rerun):
        await operation()
        await ff.advance(seconds=1)
    with pytest.raises(ExecutionNotTerminal, match="another undoing"):
        await first.rerun()
    await ff.advance(minutes=2)
    assert await member.state() is PublicState.SUSPENDED
    assert happened == ["book ferry", "release ferry", "book ferry"]


@pytest.mark.parametrize("since", ["goes on", "has succeeded", "has ended again"])
async def test_the_undoing_of_an_earlier_end_is_not_rerun(ff: Lab, since: str) -> None:
    """It would release the ferry of the rerun."""
    flow, member, first = await failed_undoing(ff, app.workflow("trip").add(stubborn))
    await flow.rerun()
    await ff.advance(seconds=1)
    if since != "goes on":
        broken.add("ferry")
        await (member.signal("never") if since == "has succeeded" else flow.cancel())
        await ff.advance(minutes=2)
    with pytest.raises(FlowAlreadyTerminal, match="was rerun since this undoing"):
        await first.rerun()


async def test_an_undoing_is_rerun_while_its_run_waits_for_a_dependency(ff: Lab) -> None:
    """The run then waits for the undoing, so that must not wait for the run's next end."""
    workflow = app.workflow("trip")
    flow, member, undoing = await failed_undoing(ff, workflow.after(workflow.add(quote)).add(stubborn))
    await flow.rerun()
    await ff.client.run((await read_members(ff.backend, flow.id))[0].execution.execution_id).rerun()
    assert await member.state() is PublicState.WAITING_CHILDREN
    await undoing.rerun()
    await ff.advance(minutes=2)
    assert await member.state() is PublicState.SUSPENDED
    assert happened == ["book ferry", "release ferry", "book ferry"]


@app.task
async def second_choice(ctx: Context, first: str) -> None:
    """Go on after a step that fails or is cut off, and stop right after a local function is registered."""

    async def try_first() -> None:
        if first == "fails":
            raise ConnectionError
        await asyncio.Event().wait()

    async def give_back() -> None:
        happened.append("give back")

    with suppress(StepFailed, TimeoutError):
        async with asyncio.timeout(None if first == "fails" else 0.5):
            await ctx.step("first", try_first)
    await ctx.undo("second", give_back)
    await asyncio.Event().wait()


@pytest.mark.parametrize("first", ["fails", "is late"])
async def test_the_way_to_a_registration_is_stored_with_it(ff: Lab, first: str) -> None:
    """The undoing replays the task to find a local function, so it needs each decision before that.

    The task never ends by itself, and neither would its replay.
    """
    run = await ff.submit(second_choice, first)
    await run.cancel()
    await ff.advance(hours=25)
    assert undone() == ["give back"]


@app.task
async def side_by_side(ctx: Context, way: str) -> None:
    """Register local functions in branches, beside a step that never ends."""

    async def branch(what: str, depth: int) -> None:
        if depth:
            await asyncio.gather(branch(what, depth - 1))
            return
        await ctx.progress(None, what)
        await ctx.undo(what, lambda: happened.append(f"release {what}"))
        await ctx.step(what, asyncio.Event().wait)

    branches = branch("car", 0), branch("boat", 3)
    if way == "gather":
        await asyncio.gather(ctx.step("first", asyncio.Event().wait), *branches)
    else:
        async with asyncio.TaskGroup() as group:
            for each in branches:
                group.create_task(each)
            await ctx.step("first", asyncio.Event().wait)


@pytest.mark.parametrize("way", ["gather", "group"])
async def test_each_branch_gets_as_far_as_before(ff: Lab, way: str) -> None:
    """The first step without a result does not stop the others."""
    run = await ff.submit(side_by_side, way)
    await run.cancel()
    await ff.advance(hours=25)
    assert sorted(undone()) == ["release boat", "release car"]


@app.task
async def meanwhile(ctx: Context) -> None:
    await asyncio.gather(ctx.call(reserve, "flight"), ctx.step("pack", asyncio.sleep, 10))
    raise PermanentError("no money")


async def test_a_call_that_ended_beside_a_step(ff: Lab) -> None:
    """The stored wait for it is no step that the task has dropped."""
    run = await ff.submit(meanwhile)
    await ff.advance(minutes=1)
    assert undone() == ["release flight"]
    assert (await ff.client.run(run.id).describe()).undoing.public_state is PublicState.COMPLETED


@app.task
async def slow_booker(ctx: Context, what: str) -> str:
    await ctx.sleep("wait", "1m")
    return await ctx.step("book", book, what)


PAUSE, RESUME = (LaneSetState(lane="loops", state=each) for each in (LaneState.PAUSED, LaneState.ACTIVE))


@app.task(queue="loops")
async def in_a_loop(ctx: Context) -> None:
    for what in ("flight", "hotel"):
        await ctx.undo("slow_booker", release, await ctx.call(slow_booker, what))


@pytest.mark.parametrize("stuck", ["flight", "hotel", ""])
async def test_an_unstored_last_call_of_a_loop_is_undone_once(ff: Lab, stuck: str) -> None:
    run = ff.client.run((await ff.submit(in_a_loop)).id)
    await ff.advance(seconds=90)
    await ff.backend.lane.set_state(PAUSE)
    await ff.advance(minutes=1)
    broken.add(stuck)
    await run.cancel()
    await ff.backend.lane.set_state(RESUME)
    await ff.advance(seconds=1)
    assert undone() == [f"release {each}" for each in ("hotel", "flight") if each != stuck]
    broken.clear()
    await ff.backend.lane.set_state(PAUSE)
    await run.rerun()
    if not stuck:  # else the rerun fails
        await run.cancel()
    await ff.backend.lane.set_state(RESUME)
    await ff.advance(seconds=1)
    assert undone() == [f"release {stuck}"] * bool(stuck)


async def test_an_outage_does_not_cut_the_replay_of_an_undoing_short(ff: Lab, monkeypatch) -> None:
    run = ff.client.run((await ff.submit(in_a_loop)).id)
    await ff.advance(seconds=90)
    await ff.backend.lane.set_state(PAUSE)
    await ff.advance(minutes=1)
    await run.cancel()

    async def read_late(stores: Any, command: Any) -> Any:
        await ended_handler.CURRENT.get().held.persist(asyncio.sleep, 3 * ended_handler.RUNS_ON_S)
        return await read_result(stores, command)

    monkeypatch.setattr(ended_handler, "read_result", read_late)
    await ff.backend.lane.set_state(RESUME)
    await ff.advance(minutes=1)
    assert undone() == ["release hotel", "release flight"]


@app.task
async def doomed(ctx: Context, way: str) -> None:
    async def book_at_last() -> None:
        if way == "second try" and "bus" not in broken:
            broken.add("bus")
            raise ConnectionError

    await both(ctx, "visa")
    if way == "call":
        await ctx.call(quote.using(name="ride"))
    else:
        await ctx.using(retries=1).step("ride", book_at_last)
    await ctx.undo("ride", release, "ride")
    raise PermanentError("sold out")


@pytest.mark.parametrize(
    ("way", "entry"),
    [("call", "ride"), *((way, "to undo: 1 ride") for way in ("call", "first try", "second try"))],
)
async def test_a_cancel_between_the_work_and_its_registration(ff: Lab, way: str, entry: str) -> None:
    """The work is undone, also if the task would have failed afterwards."""
    store, cancelled = ff.backend.step.store, []

    async def cancel_first(command: Any) -> Any:
        if not cancelled and any(step.name == entry for step in command.steps):
            cancelled.append(await ff.client.run(command.execution_id).cancel())
        return await store(command)

    ff.backend.step.store = cancel_first
    await ff.submit(doomed, way=way)
    await ff.advance(hours=1)
    assert cancelled and undone() == ["release ride", "release visa"]


@app.task
async def leg(ctx: Context, number: int) -> int:
    await ctx.undo("leg", release_slowly, await ctx.step("leg", book, str(number)), number)
    await ctx.sleep("on the way", "1s")
    return number + 1


@app.task
async def three_legs(ctx: Context) -> None:
    flow = app.workflow("three_legs")
    await ctx.call(flow.add(leg, flow.add(leg, flow.add(leg, 1).result).result))
    raise PermanentError("no money")


@pytest.mark.parametrize("one_by_one", [1, 100])
def test_a_member_is_undone_after_its_dependents(
    ff: Lab, one_by_one: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flowfabric.worker.undoing_called.ONE_BY_ONE_MAX", one_by_one)
    ff.submit(three_legs)
    ff.advance(minutes=1)
    assert undone() == ["release 3", "release 2", "release 1"]
