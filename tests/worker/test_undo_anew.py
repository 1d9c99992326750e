"""Undoing what a run did before it began anew."""

from __future__ import annotations

import pytest

from flowfabric import App, Client, Context, PermanentError
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker
from tests.worker.rig import Rig

app = App("months")
happened: list[str] = []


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
