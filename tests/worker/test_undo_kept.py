"""How a step is undone is kept: a run of a former version of the code is undone by the present one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest

from flowfabric import App, Client, Context, PermanentError, StepFailed
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.execution import ExecutionSnapshot
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepList
from flowfabric.worker import Worker, kept_undos
from flowfabric.worker.undo import Undos
from tests.worker.rig import Rig

happened: list[str] = []


@pytest.fixture(autouse=True)
def clean() -> None:
    happened.clear()


async def book(what: str) -> str:
    happened.append(f"book {what}")
    return what


async def release(*what: str, times: int = 1) -> None:
    happened.append(f"release {' and '.join(what)} {times}")


def version(*, steps: str, undoes: Callable[..., object] | None = release) -> App:
    """Return a version of a task with these steps, some of which are undone."""
    app = App("travel")

    @app.task
    async def travel(ctx: Context) -> None:
        for step in steps.split():
            booked = await ctx.step(step, book, step)
            if undoes is not None and step != "passport":
                await ctx.undo(step, undoes, booked, "all", times=2)
        await ctx.wait_for_signal("confirmed")

    return app


async def undone_by(rig: Rig, before: App, after: App, state: PublicState) -> ExecutionSnapshot:
    """Cancel a run of one version while workers have another one; return what undoes it when that has ended."""
    async with Worker(rig.stores, before):
        run = await rig.submit("travel")
        await rig.until_state(run, PublicState.SUSPENDED)
    happened.clear()
    async with Worker(rig.stores, after):
        await Client(rig.stores).run(run).cancel()
        return await rig.undoer(run, state)


def with_an_argument() -> App:
    app = App("travel")

    @app.task
    async def travel(ctx: Context, city: str) -> None:
        raise AssertionError("it does not take the run's input")

    return app


NEWER = {
    "it needs an argument": with_an_argument(),
    "a new first step": version(steps="passport flight hotel"),
    "steps are gone": version(steps="train"),
    "it undoes nothing": version(steps="flight hotel", undoes=None),
}


@pytest.mark.parametrize("newer", NEWER.values(), ids=NEWER)
async def test_by_a_newer_version(rig: Rig, newer: App) -> None:
    """The functions and their arguments are those that the former one has said."""
    await undone_by(rig, version(steps="flight hotel"), newer, PublicState.COMPLETED)
    assert happened == ["release hotel and all 2", "release flight and all 2"]


def local() -> Callable[..., object]:
    """Return a function that has no name to be found by."""

    async def give_back(*what: str, times: int) -> None:
        happened.append("give back")

    return give_back


async def test_a_function_without_a_name(rig: Rig) -> None:
    """Only the code that has it can undo by it: until then the undoing has failed, and says what is left."""
    former = version(steps="flight", undoes=local())
    undoer = await undone_by(rig, former, version(steps="passport flight"), PublicState.FAILED)
    assert happened == []
    assert undoer.failure is not None
    assert "flight: the task has changed, and how give_back undoes" in undoer.failure.message
    async with Worker(rig.stores, former):
        await Client(rig.stores).run(undoer.execution_id).rerun()
        await rig.until_state(undoer.execution_id, PublicState.COMPLETED)
    assert happened == ["give back"]


async def test_versions_that_know_more_and_less_take_turns(rig: Rig) -> None:
    """The undoing warns of no changed order, although only a later start finds that the journal has everything."""

    def with_calls(undoes: Callable[..., object] | None) -> App:
        app = App("travel")

        @app.task
        async def seat(ctx: Context, row: str) -> None:
            await ctx.undo("seat", release, row)

        @app.task
        async def travel(ctx: Context) -> None:
            if undoes is not None:
                await ctx.undo("flight", undoes, times=1)
            await ctx.map(seat, ["a", "b"])
            await ctx.wait_for_signal("confirmed")

        return app

    def refuse(times: int) -> None:
        raise PermanentError("not today")

    undoer = (await undone_by(rig, *[with_calls(refuse)] * 2, PublicState.FAILED)).execution_id
    async with Worker(rig.stores, with_calls(None)):
        for _ in range(2):
            await Client(rig.stores).run(undoer).rerun()
            await rig.until_state(undoer, PublicState.FAILED)
    assert sorted(happened) == ["release a 1", "release b 1"]
    log = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=undoer, attempt_index=2))
    assert not [line.text for line in log.lines if line.level == "warning"]


async def test_a_run_of_an_earlier_worker(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has kept only that there is something to undo: the task says what, and if it has changed, that is told."""

    async def keep_nothing(*_: object) -> None: ...

    former = version(steps="flight")
    monkeypatch.setattr(Undos, "_keep", keep_nothing)
    await undone_by(rig, former, former, PublicState.COMPLETED)
    assert happened == ["release flight and all 2"]
    undoer = await undone_by(rig, former, version(steps="passport flight"), PublicState.FAILED)
    assert happened == []
    assert undoer.failure is not None
    assert (
        "there may be more to undo, but the task has changed, and does not ask for 'flight'"
        in undoer.failure.message
    )
    async with Worker(rig.stores, former):
        await Client(rig.stores).run(undoer.execution_id).rerun()
        await rig.until_state(undoer.execution_id, PublicState.COMPLETED)
    assert happened == ["release flight and all 2"]


async def test_what_takes_too_much_room(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of very many functions the first are kept, and the task knows the others, also with large arguments."""
    monkeypatch.setattr(kept_undos, "COUNT_MAX", 1)
    monkeypatch.setattr(kept_undos, "ARGUMENTS_BYTES_MAX", 10)
    former = version(steps="flight hotel")
    await undone_by(rig, former, former, PublicState.COMPLETED)
    assert happened == ["release hotel and all 2", "release flight and all 2"]
    undoer = await undone_by(rig, former, version(steps="passport"), PublicState.FAILED)
    assert happened == []
    assert undoer.failure is not None
    assert "there may be more" in undoer.failure.message and "flight: the task" in undoer.failure.message


@pytest.mark.parametrize("is_step_first", [False, True])
async def test_it_is_stored_after_the_failure_that_led_to_it(rig: Rig, is_step_first: bool) -> None:
    """Else a crash in between leaves a registration that no later start of the task comes to."""
    racing = App("racing")

    @racing.task
    async def go_on(ctx: Context) -> None:
        with suppress(StepFailed):
            await ctx.step("fails", int, "no number")
        branches = [ctx.undo("pay", lambda: None), ctx.step("beside", int)]
        await asyncio.gather(*(reversed(branches) if is_step_first else branches))

    async with Worker(rig.stores, racing):
        run = await rig.submit(go_on)
        await rig.result(run)
    journal = await rig.stores.step.list(StepList(execution_id=run))
    assert journal.steps[0].name == "fails"


@pytest.mark.parametrize(
    "call",
    [
        lambda ctx: ctx.back_off(0.001),
        lambda ctx: ctx.progress(50),
        lambda ctx: ctx.stream("word"),
        lambda ctx: ctx.flush(),
        lambda ctx: ctx.step_key("hotel"),
    ],
    ids=["back_off", "progress", "stream", "flush", "step_key"],
)
async def test_no_call_of_the_context_keeps_the_replay_from_a_local_function(rig: Rig, call) -> None:
    """The ended run has no lease, so the store would refuse any write."""
    app = App("travel")

    @app.task
    async def travel(ctx: Context) -> None:
        await call(ctx)
        await ctx.step("hotel", book, "hotel")
        await ctx.undo("hotel", lambda: happened.append("release hotel"))
        raise PermanentError("no flight")

    async with Worker(rig.stores, app):
        await rig.undoer(await rig.submit(travel), PublicState.COMPLETED)
    assert happened == ["book hotel", "release hotel"]
