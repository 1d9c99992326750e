"""A task goes on after a signal or a sleep while the end of that wait is still being stored."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import App, Context, SyncContext
from flowfabric.contract.errors import JournalFull
from flowfabric.contract.execution import ResultCompleted, ResultFailed
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.contract.payloads import Payload
from flowfabric.contract.signal import SignalSend
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepList, StepsStore
from flowfabric.testing import embedded
from flowfabric.worker import Worker
from flowfabric.worker.answers import SignalTimeout
from flowfabric.worker.task import AnyTask
from tests.worker.rig import Rig, until

app = App("going-on")
seen: list[object] = []


class Gate:
    """Holds back every write of steps until it is opened."""

    def __init__(self, rig: Rig) -> None:
        self._store = rig.stores.step.store
        self.opened = asyncio.Event()
        self.held: list[list[str]] = []
        self.refusal: Exception | None = None

    async def store(self, command: StepsStore) -> Any:
        self.held.append([step.name for step in command.steps])
        await self.opened.wait()
        if self.refusal is not None:
            raise self.refusal
        return await self._store(command)


@pytest.fixture
def gate(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> Gate:
    seen.clear()
    gate = Gate(rig)
    monkeypatch.setattr(rig.stores.step, "store", gate.store)
    return gate


async def _journal(rig: Rig, run: ExecutionId) -> list[tuple[str, int]]:
    steps = (await rig.stores.step.list(StepList(execution_id=run))).steps
    return [(step.name, step.turn) for step in steps]


@app.task
async def signalled(ctx: Context) -> None:
    await ctx.step("after", seen.append, (await ctx.wait_for_signal("wait")).value)


@app.task
def signalled_in_thread(ctx: SyncContext) -> None:
    ctx.step("after", seen.append, ctx.wait_for_signal("wait").value)


@app.task
async def sleeps(ctx: Context) -> None:
    await ctx.sleep("wait", "1h")
    await ctx.step("after", seen.append, 1)


@app.task
async def only_waits(ctx: Context) -> None:
    seen.append((await ctx.wait_for_signal("wait")).value)


@pytest.mark.parametrize("task", [signalled, signalled_in_thread], ids=lambda task: task.name)
async def test_the_next_step_runs_while_an_answer_is_stored(rig: Rig, gate: Gate, task: AnyTask) -> None:
    """The step is stored after the answer, in a turn of its own."""
    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        await rig.answer(run, "wait", b"1")
        await until(lambda: seen == [1])
        assert gate.held == [["wait"]]
        gate.opened.set()
        assert isinstance(await rig.result(run), ResultCompleted)
    assert await _journal(rig, run) == [("wait", 1), ("after", 2)]


async def test_the_next_step_runs_while_the_end_of_a_sleep_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sleep that is over stays over."""
    seen.clear()
    async with embedded() as ff, Worker(ff.backend, app):
        rig = Rig(ff.backend)
        gate = Gate(rig)
        monkeypatch.setattr(rig.stores.step, "store", gate.store)
        run = await rig.submit(sleeps)
        await rig.until_state(run, PublicState.SUSPENDED)
        advancing = asyncio.create_task(ff.advance(hours=1))
        await until(lambda: seen == [1])
        gate.opened.set()
        await advancing
        assert isinstance(await rig.result(run), ResultCompleted)
        assert await _journal(rig, run) == [("wait", 1), ("after", 2)]


async def test_a_run_ends_only_when_its_answer_is_stored(rig: Rig, gate: Gate) -> None:
    """A write that is refused for good fails the run, although the task has returned."""
    async with Worker(rig.stores, app):
        run = await rig.submit(only_waits)
        await rig.answer(run, "wait", b"1")
        await until(lambda: seen == [1])
        gate.refusal = JournalFull()
        gate.opened.set()
        end = await rig.result(run)
    assert isinstance(end, ResultFailed)
    assert end.category == JournalFull.code


async def test_an_answer_that_was_never_stored_comes_again(rig: Rig, gate: Gate) -> None:
    """After a lost lease the next start gets the first signal, also when a second one has come."""
    async with Worker(rig.stores, app):
        run = await rig.submit(signalled)
        await rig.answer(run, "wait", b"1")
        await until(lambda: seen == [1])
        await rig.stores.signal.send(SignalSend(execution_id=run, key="wait", payload=Payload(b"2")))
        await rig.stores.lease.revoke(LeaseRevoke(execution_id=run))
        gate.opened.set()
        assert isinstance(await rig.result(run), ResultCompleted)
    assert seen == [1, 1]
    assert await _journal(rig, run) == [("wait", 1), ("after", 2)]


@app.task
async def then_waits(ctx: Context) -> None:
    seen.append((await ctx.wait_for_signal("wait")).value)
    await ctx.wait_for_signal("later")


@app.task
async def then_calls(ctx: Context) -> None:
    seen.append((await ctx.wait_for_signal("wait")).value)
    await ctx.call(only_waits)


@pytest.mark.parametrize(
    ("task", "concept", "verb"),
    [(then_waits, "suspension", "create_waitpoint"), (then_calls, "flow", "call")],
)
async def test_a_later_wait_or_call_begins_after_the_answer_is_stored(
    rig: Rig, gate: Gate, monkeypatch: pytest.MonkeyPatch, task: AnyTask, concept: str, verb: str
) -> None:
    """Reruns from a step and undoing rely on this order."""
    store, journals = getattr(rig.stores, concept), []
    begin = getattr(store, verb)

    async def noting(command: Any) -> Any:
        was_open = gate.opened.is_set()
        journals.append((was_open, await _journal(rig, command.execution_id)))
        return await begin(command)

    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        await rig.until_state(run, PublicState.SUSPENDED)
        monkeypatch.setattr(store, verb, noting)
        await rig.answer(run, "wait", b"1")
        await until(lambda: seen == [1])
        gate.opened.set()
        await until(lambda: bool(journals))
    assert journals[0] == (True, [("wait", 1)])


@app.task
async def times_out(ctx: Context) -> None:
    try:
        await ctx.wait_for_signal("wait", timeout="50ms")
    except SignalTimeout:
        seen.append("late")


@app.task
async def races(ctx: Context) -> None:
    async with asyncio.timeout(600):
        seen.append((await ctx.wait_for_signal("wait")).value)


@pytest.mark.parametrize("task", [times_out, races], ids=lambda task: task.name)
async def test_an_end_that_could_change_is_stored_first(rig: Rig, gate: Gate, task: AnyTask) -> None:
    """A signal on its way could overturn a timeout, and a timer could overtake an answer."""
    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        if task is races:
            await rig.answer(run, "wait", b"1")
        await until(lambda: bool(gate.held))
        await rig.describe(run)
        assert not seen
        gate.opened.set()
        assert isinstance(await rig.result(run), ResultCompleted)
    assert len(seen) == 1
