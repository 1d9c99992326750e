"""A full budget or `ctx.delay` stops a branch. The steps that run finish, and the task goes on later."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from flowfabric import App, Client, Context, PermanentError, StepFailed, distinct
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import StepList

app = App("branches")
paid: list[int] = []
NUMBERS = range(6)


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


async def buy(ctx: Context, number: int) -> int:
    paid.append(number)
    await asyncio.sleep(1 + number % 2 * 10)  # sleeps: by virtual time
    await ctx.stream(number)
    await ctx.usage.report(tokens=10)
    return number


def buyers(ctx: Context) -> list:
    """Return branches that take turns: a slow one still runs when a quick one meets the limit."""
    turn = asyncio.Semaphore(2)

    async def one(number: int) -> int:
        async with turn:
            return await ctx.step(f"buy {number}", buy, ctx, number)

    return [*map(one, NUMBERS)]


async def gathered(ctx: Context) -> list:
    return await asyncio.gather(*buyers(ctx))


async def collected(ctx: Context) -> list:
    return [each + 0 for each in await asyncio.gather(*buyers(ctx), return_exceptions=True)]


async def grouped(ctx: Context) -> list:
    async with asyncio.TaskGroup() as group:
        branches = [*map(group.create_task, buyers(ctx))]
    return [each.result() for each in branches]


async def waited(ctx: Context) -> list:
    done, _ = await asyncio.wait(map(asyncio.create_task, buyers(ctx)))
    return sorted(each.result() for each in done if each.exception() is None)


async def queued(ctx: Context) -> list:
    queue = asyncio.Queue()

    async def produce(buyer) -> None:
        queue.put_nowait(await buyer)

    producers = [asyncio.create_task(produce(each)) for each in buyers(ctx)]
    return sorted([await queue.get() for _ in producers])


async def nested(ctx: Context) -> list:
    async def outer() -> list:
        found = await asyncio.gather(*buyers(ctx), return_exceptions=True)
        return [each for each in found if not isinstance(each, BaseException)]

    return await ctx.step("outer", outer)


SHAPES = {each.__name__: each for each in (gathered, collected, grouped, waited, queued, nested)}


@app.task(budget="tokens")
async def shop(ctx: Context, shape: str) -> list:
    return await SHAPES[shape](ctx)


@pytest.mark.parametrize("how", ["wait", "ask"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_branches_go_on_when_a_full_budget_is_raised(ff, shape, how) -> None:
    budgets = Client(ff.backend).budgets
    await budgets.set("tokens", {"tokens": 5}, on_hard_limit=how)
    run = await ff.submit(shop, shape=shape)
    await ff.advance(minutes=1)
    assert paid == [0, 1]
    assert await run.state is not PublicState.ACTIVE
    await budgets.set("tokens", {"tokens": 100}, on_hard_limit=how)
    if how == "ask":
        await run.approve(by="anna")  # without a key, as there is one question
    assert await run.result() == sorted(paid) == [*NUMBERS]
    assert [each.used for each in await budgets.usage("tokens", by="kind")] == [{"tokens": 60}]


async def delay_once(ctx: Context) -> None:
    if not ctx.is_resumed:
        await ctx.delay("1m")


@app.task
async def requests_later(ctx: Context) -> None:
    async def request() -> None:
        await delay_once(ctx)
        await ctx.step("request", paid.append, 1)

    await asyncio.gather(ctx.wait_for_signal("answer"), request())


@app.task
async def requests_in_the_background(ctx: Context) -> None:
    async def request() -> None:
        await delay_once(ctx)
        await ctx.step("request", paid.append, 1)

    branch = asyncio.create_task(request())
    await ctx.wait_for_signal("answer")
    await branch


@app.task
async def sends_links(ctx: Context) -> None:
    async def tell(person: str, link: str) -> None:
        await ctx.step("request", paid.append, 1)

    await asyncio.gather(
        ctx.wait_for_signal("answer", signers=distinct(1, people=["anna"], tell=tell)), delay_once(ctx)
    )


@pytest.mark.parametrize("task", [requests_later, requests_in_the_background, sends_links])
async def test_a_wait_does_not_outlast_the_delay_of_another_branch(ff, task) -> None:
    await ff.submit(task)
    await ff.advance(minutes=2)
    assert paid == [1]


@app.task
async def leaves_behind(ctx: Context) -> str:
    branch = asyncio.create_task(ctx.delay("1m"))
    await ctx.step("work", asyncio.sleep, 1)
    branch.cancel()
    with suppress(asyncio.CancelledError):
        await branch
    return "done"


async def test_a_task_may_end_without_its_delayed_branch(ff) -> None:
    began = ff.now()
    assert await (await ff.submit(leaves_behind)).result() == "done"
    assert ff.now() - began < 60


@app.task
async def renews(ctx: Context, life: int = 0) -> int:
    if not life:
        branch = asyncio.create_task(ctx.begin_anew(life=1))
        await ctx.step("work", asyncio.sleep, 1)
        branch.cancel()
    return life


async def test_a_branch_that_begins_anew_counts_also_if_the_task_returns(ff) -> None:
    assert await (await ff.submit(renews)).result() == 1


@app.task
async def delays_beside_steps(ctx: Context, how: str) -> None:
    async def slow() -> None:
        paid.append(1)
        await asyncio.sleep(5)  # sleeps: by virtual time

    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("slow", slow))
        await ctx.step("quick", asyncio.sleep, 1)
        if not ctx.is_resumed:
            await (ctx.delay("1m") if how == "delay" else ctx.wait_children())


@pytest.mark.parametrize("how", ["delay", "wait_children"])
async def test_a_pause_of_the_task_itself_lets_the_steps_of_its_group_finish(ff, how) -> None:
    await (await ff.submit(delays_beside_steps, how=how)).result()
    assert paid == [1]


PAUSES = {
    "delay": delay_once,
    "sleep": lambda ctx: ctx.sleep("nap", "1m"),
}


async def in_group(pause) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(pause)


async def in_gather(pause) -> None:
    await asyncio.gather(pause, return_exceptions=True)


async def in_wait(pause) -> None:
    await asyncio.wait([asyncio.create_task(pause)])


async def in_cleanup(pause) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            try:
                await asyncio.Event().wait()
            finally:
                await pause


PLACES = {each.__name__: each for each in (in_group, in_gather, in_wait, in_cleanup)}


@app.task
async def pauses_deep_down(ctx: Context, pause: str, place: str) -> None:
    async def branch() -> None:
        await PLACES[place](PAUSES[pause](ctx))
        paid.append(int(ctx.is_resumed))

    await in_wait(branch())


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("pause", PAUSES)
async def test_no_branch_goes_on_past_a_pause(ff, pause, place) -> None:
    await (await ff.submit(pauses_deep_down, pause=pause, place=place)).result()
    assert paid == [1]


@app.task
async def fails_beside_a_pause(ctx: Context, pause: str, is_in_cleanup: bool) -> str:
    async def refuse() -> None:
        await asyncio.sleep(1)  # sleeps: by virtual time
        raise PermanentError("no")

    async def other() -> None:
        try:
            if is_in_cleanup:
                await ctx.step("work", asyncio.sleep, 9)
        finally:
            await PAUSES[pause](ctx)
            paid.append(1)

    outcome = "done"
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step("refuse", refuse))
            group.create_task(other())
    except* StepFailed:
        outcome = "failed"
    return outcome


@pytest.mark.parametrize("is_in_cleanup", [False, True])
@pytest.mark.parametrize("pause", PAUSES)
async def test_a_task_group_that_fails_swallows_no_pause(ff, pause, is_in_cleanup) -> None:
    run = await ff.submit(fails_beside_a_pause, pause=pause, is_in_cleanup=is_in_cleanup)
    assert (await run.result(), paid) == ("failed", [1] * is_in_cleanup)


CLEANUPS = {
    "callback": lambda ctx: ctx.callback("refund", timeout="1h"),
    "wait": lambda ctx: ctx.wait_for_signal("refund", timeout="1h"),
    "sleep": lambda ctx: ctx.sleep("refund", "1h"),
    "inbox": lambda ctx: ctx.inbox("refund").get(timeout="1h"),
    "first": lambda ctx: ctx.first("refund", late="1h"),
    "step": lambda ctx: ctx.step("refund", paid.append, 1),
    "key": lambda ctx: ctx.step_key("refund"),
    "undo": lambda ctx: ctx.undo("refund", print),
    "call": lambda ctx: ctx.call(leaves_behind),
    "submit": lambda ctx: ctx.submit(leaves_behind),
}


@app.task
async def cleans_up(ctx: Context, cleanup: str) -> None:
    try:
        await ctx.wait_for_signal("answer")
    finally:
        await CLEANUPS[cleanup](ctx)


@pytest.mark.parametrize("cleanup", CLEANUPS)
async def test_a_cleanup_stores_nothing_while_its_task_pauses(ff, cleanup) -> None:
    run = await ff.submit(cleans_up, cleanup=cleanup)
    await ff.advance(seconds=1)
    journal = await ff.backend.step.list(StepList(execution_id=run.id))
    assert ([each.key for each in journal.waitpoints], journal.steps, paid) == (["answer"], (), [])


@app.task
async def cleans_up_by_a_queue(ctx: Context, how: str) -> int:
    queue = asyncio.Queue[int]()

    async def produce() -> None:
        step = ctx.step("produce", int, "7")
        await queue.put(await (asyncio.create_task(step) if how == "group" else step))

    try:
        await ctx.sleep("rest", "1h")
    finally:
        if how == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(produce())
                value = await queue.get()
        else:
            branch = asyncio.create_task(produce())
            value = await queue.get()
            await branch
    return value


@pytest.mark.parametrize("how", ["group", "task"])
async def test_a_cleanup_does_not_wait_for_ever_for_a_stopped_branch(ff, how) -> None:
    run = await ff.submit(cleans_up_by_a_queue, how)
    await ff.advance(minutes=2)
    assert await run.state == "suspended"
    assert await run.result() == 7


@app.task
async def awaits_a_waiting_branch(ctx: Context, pauses_in: str) -> bool:
    branch = asyncio.create_task(ctx.wait_for_signal("review", about="the draft"))
    try:
        await ctx.step("draft", asyncio.sleep, 1)
        if not paid:
            paid.append(1)
            await (asyncio.create_task(ctx.delay("1h")) if pauses_in == "a branch" else ctx.delay("1h"))
    finally:
        answer = await branch
    return answer.approved


@pytest.mark.parametrize("pauses_in", ["the task", "a branch"])
async def test_a_pause_stops_the_open_waits_that_a_cleanup_awaits(ff, pauses_in) -> None:
    run = await ff.submit(awaits_a_waiting_branch, pauses_in)
    await ff.advance(seconds=2)
    assert await run.state == "delayed"
    await ff.advance(hours=1)
    await run.approve()
    assert await run.result()


@app.task
async def ponders(ctx: Context) -> None:
    await ctx.sleep("pondering", 1.5)


@app.task
async def cancels_in_a_pause(ctx: Context) -> None:
    """The third start requests an open call, and cancels it between a pause and the turn of a new step."""
    call = asyncio.create_task(ctx.call(ponders))
    await ctx.sleep("nap", 1)

    async def cancel() -> None:
        await asyncio.sleep(0)
        call.cancel()

    if ctx.fencing_token == 2:
        await ctx.delay(1)
    pauses = [ctx.delay(1)] if ctx.fencing_token == 3 else []
    await asyncio.gather(ctx.step("new", int), *pauses, cancel())


async def test_a_call_that_is_cancelled_in_a_pause_is_no_sign_of_changed_code(ff) -> None:
    run = await ff.submit(cancels_in_a_pause)
    await run.result()
    assert not await run.log()
