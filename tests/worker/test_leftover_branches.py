"""Code that outlasts its attempt begins no step and does not wait for ever."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, SyncContext
from flowfabric.contract.execution import ResultFailed
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.lease import LeaseRevoke
from flowfabric.contract.states import LaneState, PublicState
from flowfabric.testing import Lab
from flowfabric.worker import Worker
from flowfabric.worker.replay import open_waits
from tests.worker.rig import Rig, until

app = App("leftovers")
happened: list[str] = []
branches: list[asyncio.Task[Any]] = []


@pytest.fixture(autouse=True)
def flowfabric_app() -> App:
    happened.clear()
    branches.clear()
    return app


async def note(text: str, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    happened.append(text)


@app.task
async def called() -> None:
    happened.append("late")


@app.task(timeout="5s", retries=0)
async def leaves(ctx: Context, end: str, action: str) -> None:
    has_ended = asyncio.Event()

    async def branch() -> None:
        await has_ended.wait()
        await {
            "step": lambda: ctx.step("late", note, "late"),
            "call": lambda: ctx.call(called),
            "submit": lambda: ctx.submit(called),
            "wait": lambda: ctx.wait_for_signal("late"),
            "sleep": lambda: ctx.sleep("late", "1h"),
        }[action]()

    branches.append(asyncio.create_task(branch()))
    # This step keeps the lease after the task's end.
    branches.append(asyncio.ensure_future(ctx.step("slow", note, "slow", 3)))
    try:
        await note("ends", 1 if end in ("returns", "fails") else 100)
        if end == "fails":
            raise PermanentError("sold out")
    except asyncio.CancelledError:
        has_ended.set()
        await note("cleans up", 0.5)
        raise
    finally:
        has_ended.set()


@pytest.mark.parametrize("action", ["step", "call", "submit", "wait", "sleep"])
@pytest.mark.parametrize("end", ["returns", "fails", "times out", "is cancelled"])
async def test_a_branch_begins_nothing(ff: Lab, end: str, action: str) -> None:
    run = await ff.client.submit(leaves, end, action)
    await ff.advance(seconds=1)
    if end == "is cancelled":
        await run.cancel()
    await ff.advance(minutes=1)
    assert all(each.done() for each in branches)
    await asyncio.gather(*branches, return_exceptions=True)
    assert "late" not in happened


async def test_a_plain_function_leaves_its_wait(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its attempt times out just before the run would be suspended."""
    monkeypatch.setattr(open_waits, "ROUNDS_BEFORE_PAUSE", 10**9)
    own = App("plain")

    @own.task(timeout="1s", retries=0)
    def waits(ctx: SyncContext) -> None:
        try:
            ctx.wait_for_signal("review")
        finally:
            happened.append("left")

    async with Worker(rig.stores, own):
        assert isinstance(await rig.run(waits), ResultFailed)
        await until(lambda: happened == ["left"])


@app.task(timeout="5s", retries=1, backoff="1h")
async def books(ctx: Context) -> None:
    await ctx.undo("book", note, "released")
    await ctx.step("book", note, "booked", 100)


@pytest.mark.parametrize("end", ["timeout", "revocation"])
async def test_an_undoing_gives_the_former_holder_time(ff: Lab, end: str) -> None:
    """The run is cancelled without a lease, and its last worker may not know yet that it has lost one."""
    run = await ff.client.submit(books)
    await ff.advance(seconds=6 if end == "timeout" else 1)
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.PAUSED))
    if end == "revocation":
        await ff.backend.lease.revoke(LeaseRevoke(execution_id=run.id))
    await run.cancel()
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.ACTIVE))
    await ff.advance(seconds=20)
    assert happened == []
    await ff.advance(minutes=1)
    assert happened == ["released"]


@app.task
async def impatient(ctx: Context, goes_on_with: str) -> list[str]:
    seen: list[str] = []

    async def branch() -> None:
        await ctx.step("second", note, "second", 2)
        await ctx.progress(50)
        seen.append("second")
        while ctx.is_resumed and goes_on_with == "reports":
            await ctx.progress(50)
        if ctx.is_resumed:
            await (ctx.step("new", note, "new") if goes_on_with == "step" else asyncio.Event().wait())

    task = asyncio.create_task(branch())
    await ctx.step("first", note, "first", 1)
    if ctx.is_resumed:  # as by a time limit that is not stored
        task.cancel()
    await asyncio.wait([task])
    await ctx.wait_for_signal("review")
    return [*seen, "cancelled" if task.cancelled() else "finished"]


@pytest.mark.parametrize(
    ("goes_on_with", "store_s"), [("step", 0), ("event", 0), ("step", 3), ("event", 3), ("reports", 3)]
)
async def test_a_cancel_at_a_replay_follows_the_stored_result(
    ff: Lab, goes_on_with: str, store_s: int, monkeypatch
) -> None:
    """A slow store does not make it come sooner, and endless reports do not keep it off."""
    progress = ff.backend.execution.progress

    async def report_slowly(command: Any) -> Any:
        await asyncio.sleep(store_s)  # sleeps: by virtual time
        return await progress(command)

    monkeypatch.setattr(ff.backend.execution, "progress", report_slowly)
    run = await ff.submit(impatient, goes_on_with)
    await ff.advance(seconds=10)
    await run.signal("review")
    assert await run.result() == ["second", "cancelled"]
    assert happened == ["first", "second"]


@app.task(retries=1, backoff="1s")
async def registers_late(ctx: Context, slow: str, is_final: bool) -> None:
    """One branch fails. Another one comes to a registration by its own timer, while a step still runs."""

    async def branch() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(2):
                await {
                    "step": lambda: ctx.step("quote", note, "quote", 1 if ctx.retry_count else 60),
                    "wait": lambda: ctx.wait_for_signal("quote"),
                    "sleep": lambda: note("slept", 1),
                }[slow]()
        await ctx.undo("hotel", lambda: happened.append("released"))
        await ctx.step("hotel", note, "hotel")

    async def refuse() -> None:
        await note("refused", 0.5)
        if not ctx.retry_count:
            raise PermanentError("sold out") if is_final else ConnectionError("no answer")

    await asyncio.gather(branch(), ctx.step("flight", refuse), ctx.step("car", note, "car", 5))


@pytest.mark.parametrize("slow", ["step", "wait", "sleep"])
async def test_the_undoing_finds_a_local_function_behind_a_late_timer(ff: Lab, slow: str) -> None:
    run = ff.client.run((await ff.submit(registers_late, slow, True)).id)
    await ff.advance(minutes=5)
    assert (await run.describe()).undoing.public_state is PublicState.COMPLETED
    assert happened.count("released") == 1


async def test_a_retry_forgets_such_a_timer(ff: Lab) -> None:
    run = await ff.submit(registers_late, "step", False)
    await ff.advance(minutes=5)
    await run.result()
    assert happened == ["refused", "car", "refused", "quote", "hotel"]
