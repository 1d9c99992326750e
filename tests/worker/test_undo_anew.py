"""Undoing what a run did before it began anew."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Client, Context, PermanentError
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker
from tests.worker.rig import Rig

app = App("months")
happened: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.fixture(autouse=True)
def clean() -> None:
    happened.clear()


@app.task
async def subscription(ctx: Context, month: int = 1) -> int:
    """Charge each month, but for the second; the functions are local, as they may be."""

    async def act(what: str) -> str:
        happened.append(what)
        return what

    said = await ctx.step("greet", act, f"greet {month}")
    if month != 2:
        paid = await ctx.step("charge", act, f"charge {month}")
        await ctx.undo("charge", act, f"refund {paid}")
        await ctx.undo("charge", act, f"excuse {said}")
    if month < 4:
        await ctx.begin_anew(month=month + 1)
    await ctx.wait_for_signal("end")
    return month


@app.task(retries=1, backoff=0.001)
async def trial(ctx: Context, how: str) -> None:
    """Register an undo function where the start that begins anew does not come."""

    async def charge() -> None:
        await ctx.undo("charge", refund)

    if how == "over":
        raise PermanentError("no card")
    if how == "in a step":
        await ctx.step("charge", charge)
        await ctx.sleep("once more from the top", 0.001)
    elif not ctx.retry_count:
        await ctx.step("charge", happened.clear)
        await charge()
        raise ConnectionError
    await ctx.begin_anew(how="over")


def refund() -> None:
    happened.append("refund")


@pytest.mark.parametrize("how", ["in a step", "in an earlier attempt"])
async def test_a_registration_of_an_earlier_start_outlasts_a_new_beginning(rig: Rig, how: str) -> None:
    async with Worker(rig.stores, app):
        run = await rig.submit(trial, how=how)
        await rig.undoer(run, PublicState.COMPLETED)
    assert happened == ["refund"]


@app.task
async def chat(ctx: Context, how: str, life: int = 0) -> None:
    """Pay first, and take one message in each life."""

    async def take() -> str:
        if how == "inbox":
            return (await ctx.inbox("user").get()).value
        if how == "callback" and not life:
            return (await (await ctx.callback("user")).wait()).value
        return (await ctx.wait_for_signal("user")).value

    if not life:
        await ctx.step("pay", asyncio.sleep, 10)
        await ctx.undo("pay", refund)
    message = await take()
    await ctx.step("answer", happened.append, message)
    if not life:
        await ctx.begin_anew(how=how, life=1)


@pytest.mark.parametrize("how", ["inbox", "wait", "callback"])
async def test_a_rerun_that_goes_back_uses_up_no_later_message(ff, how: str) -> None:
    """Its stored waits were answered by signals that left with the first new beginning."""
    run = await ff.submit(chat, how)
    await ff.advance(minutes=1)
    await run.signal("user", "first")
    await run.cancel()
    await ff.advance(minutes=1)
    await ff.client.run(run.id).rerun()
    await ff.client.run(run.id).signal("user", "second")
    await ff.advance(seconds=1)
    assert not (await ff.backend.maintenance.fsck()).findings
    await ff.advance(minutes=1)
    assert happened == ["first", "refund", "second"]
    lines = [str(each) async for each in ff.client.run(run.id).log(follow=False)]
    assert sum("that it has taken since are gone" in each for each in lines) == 1


async def test_a_rerun_that_goes_back_is_undone_before_it_reaches_its_stored_steps(ff) -> None:
    """The task has not changed, although it has not asked for them."""
    run = await ff.submit(chat, "wait")
    await ff.advance(minutes=1)
    await run.signal("user", "first")
    for _ in range(2):
        await run.cancel()
        await ff.advance(minutes=1)
        assert (await ff.client.run(run.id).describe()).undoing.public_state is PublicState.COMPLETED
        await ff.client.run(run.id).rerun()
        await ff.advance(seconds=1)


async def test_months_are_undone_and_done_again(rig: Rig) -> None:
    """The last first. A replay goes on from the first step that was undone, and does not greet again for that."""
    async with Worker(rig.stores, app):
        run = await rig.submit(subscription)
        await rig.until_state(run, PublicState.SUSPENDED)
        before = len(happened)
        client = Client(rig.stores).run(run)
        await client.cancel()
        await rig.undoer(run, PublicState.COMPLETED)
        undone = [f"{what} {month}" for month in (4, 3, 1) for what in ("excuse greet", "refund charge")]
        assert happened[before:] == undone
        del happened[:]
        await client.replay()
        await client.signal("end")
        assert await client.result(timeout="20s") == 4
    assert happened[:3] == ["charge 1", "greet 2", "greet 3"]
    assert happened.count("charge 4") == 1


@app.task
async def booking(ctx: Context) -> None:
    await ctx.sleep("a while", "1m")
    await ctx.undo("seat", happened.append, "by the task")


@app.task
async def knows_better(ctx: Context, name: str, life: int = 0) -> None:
    if life < 2:
        await ctx.call(booking)
        await ctx.undo("booking", happened.append, "by the caller")
        key = await ctx.step_key(name)
        await ctx.undo(name, happened.append, key)
        await ctx.step(name, len, key)
        await ctx.begin_anew(name=name, life=life + 1)
    await ctx.wait_for_signal("end")


@pytest.mark.parametrize("name", ["pay", "pay" * 165])
async def test_each_undoing_has_only_the_deeds_since_the_last_one(ff, name: str) -> None:
    """The rerun ends in another life than the one before it."""
    run, keys = ff.client.run((await ff.submit(knows_better, name)).id), set()
    for lives in (2, 0, 1, 2):
        await ff.advance(seconds=5 + 60 * lives)
        await run.cancel()
        await ff.advance(seconds=1)
        assert happened[1::2] == ["by the caller"] * lives and len(happened) == 2 * lives
        assert keys.isdisjoint(happened[::2])
        keys.update(happened[::2])
        happened.clear()
        await run.rerun()


async def test_an_unfinished_call_does_not_get_the_result_of_the_life_before(ff) -> None:
    run = await ff.submit(knows_better, "pay")
    await ff.advance(seconds=65)
    await run.cancel()
    await ff.advance(seconds=1)
    assert happened[1:] == ["by the caller"]
