"""A budget changes while a run waits. The run goes on the way that it took before."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, BudgetExhausted, Client, Context, SyncContext
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.worker.steps import steps_of

app = App("room")
paid: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


async def buy(ctx: Context, name: str) -> str:
    paid.append(name)
    await ctx.usage.report(tokens=10)
    return name


def buy_plainly(ctx: SyncContext, name: str) -> str:
    paid.append(name)
    ctx.report_usage(tokens=10)
    return name


@app.task(budget="tokens")
async def drafts(ctx: Context, reserves: bool) -> str:
    try:
        if reserves:
            async with ctx.reserve(tokens=10):
                way = await ctx.step("draft", buy, ctx, "draft")
        else:
            await ctx.usage.report(tokens=0 if ctx.is_resumed else 10)
            way = await ctx.step("draft", buy, ctx, "draft")
    except BudgetExhausted as error:
        way = error.category
    await ctx.wait_for_signal("review")
    return way


@app.task(budget="tokens")
def drafts_plainly(ctx: SyncContext, reserves: bool) -> str:
    try:
        if reserves:
            with ctx.reserve(tokens=10):
                way = ctx.step("draft", buy_plainly, ctx, "draft")
        else:
            ctx.report_usage(tokens=0 if ctx.is_resumed else 10)
            way = ctx.step("draft", buy_plainly, ctx, "draft")
    except BudgetExhausted as error:
        way = error.category
    ctx.wait_for_signal("review")
    return way


async def begin(ff, task, tokens: int, how: str, **arguments):
    await Client(ff.backend).budgets.set("tokens", {"tokens": tokens}, on_hard_limit=how)
    run = await ff.submit(task, **arguments)
    await ff.advance(seconds=1)
    return run


async def raise_limit(ff) -> None:
    await Client(ff.backend).budgets.set("tokens", {"tokens": 100}, on_hard_limit="fail")


@pytest.mark.parametrize("reserves", [False, True])
@pytest.mark.parametrize("task", [drafts, drafts_plainly])
async def test_a_caught_refusal_is_final(ff, task, reserves) -> None:
    run = await begin(ff, task, 5, "fail", reserves=reserves)
    await raise_limit(ff)
    await run.signal("review")
    assert (await run.result(), paid) == ("budget_exhausted", [])


@pytest.mark.parametrize("how", ["fail", "wait", "ask"])
@pytest.mark.parametrize("task", [drafts, drafts_plainly])
async def test_a_finished_step_needs_no_reservation(ff, task, how) -> None:
    run = await begin(ff, task, 15, how, reserves=True)
    await run.signal("review")
    await ff.advance(seconds=1)
    assert (await run.state, await run.result(), paid) == ("completed", "draft", ["draft"])


@app.task(budget="tokens")
async def goes_on_in_a_block(ctx: Context) -> None:
    async with ctx.reserve(tokens=10):
        await ctx.step("draft", buy, ctx, "draft")
        await ctx.wait_for_signal("review")
        await ctx.step("final", buy, ctx, "final")


async def test_a_new_step_needs_the_reservation_that_a_replay_did_not_get(ff) -> None:
    run = await begin(ff, goes_on_in_a_block, 15, "wait")
    await run.signal("review")
    await ff.advance(seconds=30)
    assert paid == ["draft"]
    await raise_limit(ff)
    await run.result()
    assert paid == ["draft", "final"]


@app.task(budget="tokens")
async def tries_again(ctx: Context) -> int:
    await ctx.step("first", buy, ctx, "first")
    for number in range(3):
        try:
            await ctx.step("second", buy, ctx, "second")
        except BudgetExhausted:
            await ctx.wait_for_signal(f"raised {number}")
        else:
            return number
    raise AssertionError("there is room by now")


async def test_a_refused_step_may_be_begun_again(ff) -> None:
    run = await begin(ff, tries_again, 5, "fail")
    await raise_limit(ff)
    await run.signal("raised 0")
    assert (await run.result(), paid) == (1, ["first", "second"])


@app.task(budget="tokens")
async def pauses_later(ctx: Context) -> str:
    async with ctx.reserve(tokens=10):
        way = await ctx.step("draft", buy, ctx, "draft")
    await ctx.sleep("nap", 1)
    if "paused" not in paid:
        paid.append("paused")
        await ctx.delay(1)
    return way


@pytest.mark.parametrize("how", ["fail", "wait", "ask"])
async def test_a_run_waits_for_no_reservation_that_a_replay_did_without(ff, how) -> None:
    run = await begin(ff, pauses_later, 15, how)
    await ff.advance(seconds=5)
    assert (await run.state, await run.result()) == ("completed", "draft")


@app.task(budget="tokens")
async def does_without(ctx: Context) -> str:
    try:
        async with ctx.reserve(tokens=10):
            return "reserved"
    except BudgetExhausted:
        if not ctx.is_resumed:
            await ctx.delay(1)
        return "refused"


async def test_a_caught_refusal_does_not_fail_the_next_start(ff) -> None:
    assert await (await begin(ff, does_without, 5, "fail")).result() == "refused"


@app.task(budget="tokens")
async def needs_less_later(ctx: Context) -> None:
    paid.append("start")
    async with ctx.reserve(tokens=1 if ctx.is_resumed else 10):
        pass


async def test_a_run_that_waits_for_a_reservation_tries_again_after_an_hour(ff) -> None:
    run = await begin(ff, needs_less_later, 5, "wait")
    await ff.advance(minutes=55)
    assert paid == ["start"]
    await ff.advance(minutes=10)
    assert await run.state == "completed"


@app.task(budget="tokens")
async def reserves_in_branches(ctx: Context, amounts: list[int]) -> list[str]:
    async def branch(tokens: int) -> str:
        async with ctx.reserve(tokens=tokens):
            return await ctx.step(ctx.unique_name("draft"), buy, ctx, str(tokens))

    drafts = await asyncio.gather(*map(branch, amounts))
    await ctx.sleep("rest", 1)
    return drafts


@pytest.mark.parametrize("how", ["wait", "ask"])
@pytest.mark.parametrize("amounts", [[40, 10], [10, 40], [40, 41, 10], [40, 10, 41, 11]])
async def test_a_branch_that_waited_for_room_keeps_its_place(ff, how, amounts) -> None:
    run = await begin(ff, reserves_in_branches, 30, how, amounts=amounts)
    await Client(ff.backend).budgets.set("tokens", {"tokens": 500}, on_hard_limit=how)
    if how == "ask":
        await run.approve(by="ada")
    assert await run.result() == [str(each) for each in amounts]
    assert sorted(paid) == sorted(map(str, amounts))


@app.task(budget="tokens")
async def reserves_in_time(ctx: Context) -> list[str]:
    drafts = []
    with suppress(TimeoutError):
        async with asyncio.timeout(1e-6), ctx.reserve(tokens=40):
            drafts.append(await ctx.step(ctx.unique_name("draft"), buy, ctx, "long"))
    drafts.append(await ctx.step(ctx.unique_name("draft"), buy, ctx, "short"))
    await ctx.sleep("rest", 1)
    return drafts


async def test_a_block_that_a_time_limit_cut_at_its_question_is_not_entered_later(ff) -> None:
    run = await begin(ff, reserves_in_time, 30, "ask")
    await Client(ff.backend).budgets.set("tokens", {"tokens": 500}, on_hard_limit="ask")
    assert await run.result() == paid == ["short"]


@app.task(budget="tokens")
async def buys(ctx: Context, name: str) -> str:
    return await ctx.step("buy", buy, ctx, name)


@app.task(budget="tokens")
async def calls_in_a_block(ctx: Context) -> str:
    async with ctx.reserve(tokens=10):
        return await ctx.call(buys, name="draft")


@pytest.mark.parametrize("how", ["fail", "wait", "ask"])
async def test_a_finished_call_needs_no_reservation(ff, how) -> None:
    run = await begin(ff, calls_in_a_block, 15, how)
    await ff.advance(seconds=30)
    assert (await run.state, paid) == ("completed", ["draft"])


@app.task(budget="tokens")
async def reserves_inside(ctx: Context, names: str) -> None:
    async def draft(name: str) -> None:
        async with ctx.reserve(tokens=10):
            await buy(ctx, name)

    await ctx.step("first", draft, "first")
    await asyncio.gather(*(ctx.step(name, draft, name) for name in names))
    await ctx.sleep("a new start", "1m")
    await draft("last")


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("on_hard_limit", ["wait", "ask"])
async def test_reservations_inside_of_steps(ff, names: str, on_hard_limit: str) -> None:
    await ff.client.budgets.set("tokens", {"tokens": 15}, on_hard_limit=on_hard_limit)
    run = await ff.submit(reserves_inside, names)
    assert paid == ["first"]
    await ff.client.budgets.set("tokens", {"tokens": 100})
    if on_hard_limit == "ask":
        await run.approve()
    await ff.advance(hours=1)
    await run.result()
    assert paid == ["first", *names, "last"]


@app.task(budget="tokens")
async def asks_together(ctx: Context, places: str, is_caught: bool) -> None:
    async def draft() -> None:
        async with ctx.reserve(tokens=10):
            await buy(ctx, "draft")

    branches = (ctx.step(f"draft {at}", draft) if each == "i" else draft() for at, each in enumerate(places))
    await asyncio.gather(*branches, return_exceptions=is_caught)


@pytest.mark.parametrize("places", ["iii", "ooo", "io", "oi", "ioi"])
@pytest.mark.parametrize("answer", ["approve", "reject", "caught"])
async def test_one_answer_serves_all_branches(ff, places: str, answer: str) -> None:
    """Each branch reserves inside (i) or outside (o) of a step."""
    await ff.client.budgets.set("tokens", {"tokens": 5}, on_hard_limit="ask")
    run = await ff.submit(asks_together, places, answer == "caught")
    if answer == "approve":
        await ff.client.budgets.set("tokens", {"tokens": 100})
    await (run.approve() if answer == "approve" else run.reject())
    await ff.advance(seconds=1)
    assert await run.state == ("failed" if answer == "reject" else "completed")
    assert len(paid) == len(places) * (answer == "approve")


@app.task(budget="tokens")
async def reports_on(ctx: Context) -> None:
    for name in "abcde":
        await buy(ctx, name)


async def test_reports_outside_of_steps_stop_after_the_limit(ff) -> None:
    await ff.client.budgets.set("tokens", {"tokens": 15}, on_hard_limit="fail")
    assert await (await ff.submit(reports_on)).state == "failed"
    assert paid == ["a", "b", "c"]


@app.task(budget="tokens")
async def was_cancelled_at_a_refusal(ctx: Context) -> str:
    if not ctx.is_resumed:  # as its former code has left it
        entry = StepDone(name="reservation 1: no room 1: given up", payload=Payload(b"[false,0]", NOTE))
        await steps_of(ctx._run).journal.store([entry])
        await ctx.delay("1s")
    async with ctx.reserve(tokens=10):
        return await ctx.step("draft", buy, ctx, "draft")


async def test_a_refusal_that_is_no_longer_cancelled_is_checked_again(ff) -> None:
    run = await begin(ff, was_cancelled_at_a_refusal, 100, "fail")
    assert await run.result() == "draft"


async def dawdle() -> str:
    paid.append("slow")
    await asyncio.sleep(60)  # sleeps: by virtual time
    return "slow"


@app.task(budget="tokens")
async def gives_up_in_a_block(ctx: Context, way: str, retries: int) -> str:
    async def slowly(ctx: Context) -> str:
        async with ctx.reserve(tokens=10):
            return await ctx.using(retries=retries).step("slow", dawdle)

    if way == "first":
        await ctx.first("race", slow=slowly(ctx), late=5)
    elif way == "timeout":
        with suppress(TimeoutError):
            await asyncio.wait_for(slowly(ctx), 5)
    else:
        branch = asyncio.create_task(slowly(ctx))
        await ctx.sleep("patience", 5)
        branch.cancel()
        await asyncio.wait((branch,))
        assert branch.cancelled()
    await ctx.step("draft", buy, ctx, "draft")
    await ctx.wait_for_signal("review")
    return "late"


@pytest.mark.parametrize("retries", [0, 2])
@pytest.mark.parametrize("way", ["first", "timeout", "cancel"])
@pytest.mark.parametrize("how", ["fail", "wait", "ask"])
async def test_a_step_that_was_given_up_needs_no_reservation(ff, how, way, retries) -> None:
    run = await begin(ff, gives_up_in_a_block, 15, how, way=way, retries=retries)
    await ff.advance(seconds=10)
    await run.signal("review")
    await ff.advance(seconds=10)
    assert (await run.state, paid) == ("completed", ["slow", "draft"])
    assert not [step.name for step in await run.steps() if "no room" in step.name or "budget" in step.name]
