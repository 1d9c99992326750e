"""A submitted task is cancelled with its submitter. The rerun of the submitter has it done all the same."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker.members import read_members

app = App("orders")
happened: list[str] = []
refusals: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


@app.task(keep="1s")
async def mail(ctx: Context) -> None:
    await ctx.step("write", happened.append, "written")
    await ctx.sleep("queue", "1m")
    await ctx.step("send", happened.append, "sent")


@app.task(on_changed_steps="ask")
async def order(ctx: Context, way: str = "plain") -> None:
    async def notify() -> None:
        await ctx.submit(mail)

    if way != "later":
        await (ctx.step("notify", notify) if way == "inside" else notify())
    if way == "anew":
        await ctx.begin_anew(way="later")
    await ctx.step("pack", lambda: None)
    await ctx.step("label", lambda: None)
    await ctx.sleep("bank", "10s")
    await ctx.step("pay", pay)


def pay() -> None:
    if refusals:
        raise PermanentError(refusals.pop())


@app.task
async def shop(ctx: Context) -> None:
    await ctx.call(order)


async def warnings_of(run: Any) -> set[str]:
    return {line.text async for line in run.log(follow=False)}


@pytest.mark.parametrize(("end", "reruns"), [("cancel", 1), ("fail", 1), ("fail", 2)])
async def test_it_goes_on_with_its_steps(ff: Lab, end: str, reruns: int) -> None:
    refusals[:] = ["no money"] * reruns * (end == "fail")
    run = ff.client.run((await ff.submit(order)).id)
    for _ in range(reruns):
        if end == "cancel":
            await run.cancel()
        await ff.advance(hours=1)
        await run.rerun()
    await ff.advance(minutes=5)
    assert await run.state() is PublicState.COMPLETED
    assert happened == ["written", "sent"] and not await warnings_of(run)


async def test_below_a_call(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(shop)).id)
    await run.cancel()
    await ff.advance(seconds=5)
    await run.rerun()
    await ff.advance(minutes=5)
    assert happened == ["written", "sent"]


@pytest.mark.parametrize("step", ["mail", "label"])
async def test_a_rerun_from_a_step_submits_it_anew(ff: Lab, step: str) -> None:
    run = ff.client.run((await ff.submit(order)).id)
    await run.cancel()
    await ff.advance(seconds=5)
    await run.rerun(from_step=step)
    await ff.advance(minutes=5)
    assert happened == ["written", "written", "sent"]


async def test_a_task_that_an_operator_has_cancelled_stays_so(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(order)).id)
    await ff.client.run((await read_members(ff.backend, run.id))[0].execution.execution_id).cancel()
    await run.cancel()
    await run.rerun()
    await ff.advance(minutes=5)
    assert happened == ["written"]


@pytest.mark.parametrize("way", ["inside", "anew"])
async def test_a_rerun_that_does_not_come_to_the_submit_says_how_to_have_it_done(ff: Lab, way: str) -> None:
    run = ff.client.run((await ff.submit(order, way)).id)
    await run.cancel()
    await ff.advance(seconds=5)
    await run.rerun()
    await ff.advance(seconds=5)
    (warning,) = await warnings_of(run)
    submitted = (await read_members(ff.backend, run.id))[0].execution.execution_id
    assert f"flowfabric rerun {submitted}" in warning
    await ff.client.run(submitted).rerun()
    await ff.advance(minutes=5)
    assert happened == ["written", "sent"]


@app.task
async def tracks(ctx: Context) -> None:
    submitted = await ctx.submit(mail)
    await ctx.step("label", int)
    await ctx.undo("label", lambda: happened.append(submitted.id))
    await ctx.wait_for_signal("confirmed")


async def test_an_undoing_gets_the_task_that_a_rerun_has_submitted_anew(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(tracks)).id)
    await run.cancel()
    await ff.advance(seconds=5)
    await run.rerun(from_step="label")
    await ff.advance(seconds=5)
    await run.cancel()
    await ff.advance(seconds=5)
    ids = [
        each.execution.execution_id for each in await read_members(ff.backend, run.id) if each.name == "mail"
    ]
    assert happened == ["written", ids[0], "written", ids[1]]


@app.task
async def loses_patience(ctx: Context) -> None:
    submit = asyncio.ensure_future(ctx.submit(mail))
    if ctx.attempt:
        await asyncio.sleep(0)
        submit.cancel()
    await asyncio.wait([submit])
    if not ctx.attempt:
        await ctx.delay("1h")
    await ctx.step("pack", int)


async def test_a_cancel_while_it_is_revived_is_no_sign_of_changed_code(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(loses_patience)).id)
    await run.cancel()
    await ff.advance(seconds=5)
    await run.rerun()
    await ff.advance(seconds=30)
    assert (await run.state(), await warnings_of(run)) == ("completed", set())
