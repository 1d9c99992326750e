"""A renamed step is noticed also beside a failure, and behind a step that the same deploy has added."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context
from flowfabric.contract.suspension import SuspensionList
from flowfabric.worker.changed_steps import CANDIDATES_MAX
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play

app = App("shop")
paid: list[str] = []
code = {}


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    code.update(names=["pay"], waits=True, back_ms=0)
    return app


async def pay(name: str, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    paid.append(name)


async def verify(attempt: int) -> None:
    await asyncio.sleep(1)  # sleeps: by virtual time
    if not attempt:
        raise ConnectionError


async def questions(ff) -> list[str]:
    await ff.advance(minutes=2)
    waits = (await ff.backend.suspension.list(SuspensionList())).suspensions
    return sorted(each.key.removesuffix(": new or renamed") for wait in waits for each in wait.waitpoints)


async def log_of(run) -> str:
    return " ".join([each.text async for each in run.log(follow=False)])


async def beside(ctx: Context) -> None:
    (name,) = code["names"]
    failure, _ = await asyncio.gather(
        ctx.step("verify", verify, ctx.attempt), ctx.step(name, pay, name, 2), return_exceptions=True
    )
    if failure:
        ctx._run.held.store_offset_ms -= code["back_ms"]
        await ctx.step("apologize", len, "")
        raise failure


BESIDE = {
    how: app.task(beside, name=how, retries=1, backoff="1m", on_changed_steps=how) for how in ("run", "ask")
}


@pytest.mark.parametrize("name", ["pay", "charge"])
@pytest.mark.parametrize("how", BESIDE)
async def test_a_step_that_has_ended_after_another_failed(ff, how: str, name: str) -> None:
    """The apology has begun after the failure, and the retry may leave it out."""
    run = await ff.client.submit(BESIDE[how])
    await ff.advance(seconds=10)
    code["names"], is_renamed = [name], name != "pay"
    history = await read_history(ff.backend, run.id, await ff.backend.now_ms())
    assert ((await asyncio.to_thread(play, history, BESIDE[how])).outcome == "fails") == is_renamed
    asked, log = await questions(ff), await log_of(run)
    if not is_renamed:
        assert (asked, log, paid) == ([], "", ["pay"])
    elif how == "ask":
        assert "charge" in asked and paid == ["pay"]
    else:
        assert "nothing asks any more for 'pay'" in log and "'charge'" in log


@pytest.mark.parametrize("how", BESIDE)
async def test_a_clock_that_is_set_back_after_a_failure_shows_no_renaming(ff, how: str) -> None:
    """By its start, the apology then looks like a step that was under way at the failure."""
    code["back_ms"] = 60_000
    run = await ff.client.submit(BESIDE[how])
    assert (await questions(ff), await log_of(run), paid) == ([], "", ["pay"])


@app.task(on_changed_steps="ask", retries=1, backoff="1m")
async def in_turn(ctx: Context) -> None:
    for name in code["names"]:
        await ctx.step(name, pay, name)
    await (ctx.sleep("rest", "1m") if code["waits"] else ctx.step("verify", verify, ctx.attempt))
    await ctx.step("mail", pay, "mail")


async def changed_run(ff, *names: str):
    run = await ff.client.submit(in_turn)
    await ff.advance(seconds=10)
    code["names"] = names
    return run


@pytest.mark.parametrize("later", [[], ["ship"]])
async def test_a_rejection_is_about_one_new_step(ff, later: list[str]) -> None:
    code["names"] += later
    run = await changed_run(ff, "audit", "charge", *later)
    for name, decide in (("audit", run.reject), ("charge", run.approve)):
        assert await questions(ff) == [name]
        await decide()
    assert (await questions(ff), paid, await log_of(run)) == ([], ["pay", *later, "audit", "mail"], "")


async def test_the_questions_about_one_step_end(ff) -> None:
    run = await changed_run(ff, *"abcdef")
    for name in "abcdef"[:CANDIDATES_MAX]:
        assert await questions(ff) == [name]
        await run.reject()
    assert (await questions(ff), paid) == ([], ["pay", *"abcdef", "mail"])


async def test_without_a_later_wait_the_log_warns(ff) -> None:
    """Nothing tells the renamed step from the ones that the run had not reached."""
    code["waits"] = False
    run = await changed_run(ff, "audit", "charge")
    assert await questions(ff) == ["audit"]
    await run.reject()
    assert await questions(ff) == []
    assert "'charge' is new, and nothing asks any more for 'pay'" in await log_of(run)


@app.task
async def notifies() -> None:
    """End at once."""


@app.task(on_changed_steps="ask")
async def gives_up(ctx: Context) -> None:
    async def order() -> None:
        await ctx.submit(notifies)

    await ctx.first("race", order=ctx.step("order", order), enough=ctx.step("enough", pay, "enough", 1))
    await ctx.sleep("rest", "1m")
    await ctx.step("mail", pay, "mail")


async def test_a_submit_that_was_cut_off_inside_of_a_step_is_no_renaming(ff, monkeypatch) -> None:
    """The end of its task leaves a waitpoint, as that of an open call does."""
    call = ff.backend.flow.call

    async def answers_never(command) -> None:
        await call(command)
        await asyncio.Event().wait()

    monkeypatch.setattr(ff.backend.flow, "call", answers_never)
    run = await ff.client.submit(gives_up)
    assert (await questions(ff), await log_of(run), paid) == ([], "", ["enough", "mail"])


@app.task
async def outlasts_its_race(ctx: Context) -> None:
    async def shielded() -> None:
        (name,) = code["names"]
        await asyncio.gather(asyncio.shield(ctx.step(name, pay, name)), ctx.step("slow", pay, "slow", 5))

    await ctx.first("race", work=shielded(), enough=ctx.step("enough", pay, "enough", 1))
    await ctx.sleep("rest", "1m")
    await ctx.step("mail", pay, "mail", 1)


@pytest.mark.parametrize("name", ["pay", "charge"])
async def test_a_step_that_outlasts_its_lost_race(ff, name: str) -> None:
    run = await ff.client.submit(outlasts_its_race)
    await ff.advance(seconds=10)
    code["names"] = [name]
    await ff.advance(minutes=2)
    is_warned = "'charge' is new, and nothing asks any more for 'pay'" in await log_of(run)
    assert ("charge" in paid, is_warned) == (name == "charge",) * 2
