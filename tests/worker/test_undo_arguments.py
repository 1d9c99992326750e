"""An undoing starts the task once more. That start must not change the arguments of the functions."""

from __future__ import annotations

import asyncio
import itertools
import uuid

import pytest

from flowfabric import App, Context, PermanentError, SyncContext, TaskFailed

app = App("arguments")
paid: list[str] = []
refunded: list[str] = []
outages: list[Exception] = []
refusing: set[str] = set()


@pytest.fixture
def flowfabric_app() -> App:
    for each in (paid, refunded, outages, refusing):
        each.clear()
    return app


def pay(key: str) -> str:
    paid.append(key)
    return key


def refund(keys: list[str]) -> None:
    if outages:
        raise outages.pop()
    refunded.extend(keys)


@app.task
async def random_key(ctx: Context) -> None:
    key = str(uuid.uuid4())
    await ctx.undo("pay", refund, [key])
    await ctx.step("pay", pay, key)
    raise PermanentError("sold out")


@app.task
def changed_outside(ctx: SyncContext) -> None:
    key = f"invoice {len(paid)}"
    ctx.step("pay", pay, key)
    ctx.undo("pay", refund, keys=[key])
    raise PermanentError("sold out")


@app.task
async def filled_later(ctx: Context) -> None:
    keys: list[str] = []
    await ctx.undo("pay", refund, keys)
    keys.append(await ctx.step("pay", pay, "a"))
    raise PermanentError("sold out")


@app.task
async def two_for_each(ctx: Context) -> None:
    for key in "abc":
        await ctx.step(name := ctx.unique_name("pay"), pay, key)
        await ctx.undo(name, refund, [key])
        await ctx.undo(name, refund, [])
    raise PermanentError("sold out")


@app.task
async def book(ctx: Context, key: str) -> str:
    await ctx.undo("pay", refund, [key])
    return await ctx.step("pay", pay, key)


@app.task
async def calls(ctx: Context) -> None:
    for key in "abc":
        await ctx.undo("book", refund, [await ctx.call(book, key)])
    await ctx.call(book, "d")
    raise PermanentError("sold out")


@app.task(retries=0)
async def exits(ctx: Context) -> None:
    await ctx.undo("pay", refund, [await ctx.step("pay", pay, "a")])
    raise SystemExit(1)


@app.task(retries=0)
def exits_plainly(ctx: SyncContext) -> None:
    ctx.undo("pay", refund, [ctx.step("pay", pay, "a")])
    raise SystemExit(1)


TASKS = ["random_key", "changed_outside", "filled_later", "two_for_each", "calls", "exits", "exits_plainly"]


@pytest.mark.parametrize("failed_tries", [0, 1])
@pytest.mark.parametrize("task", TASKS)
async def test_each_payment_is_refunded(ff, task, failed_tries, caplog) -> None:
    outages.extend([ConnectionError()] * failed_tries)
    with pytest.raises(TaskFailed):
        await (await ff.submit(task)).result()
    await ff.advance(minutes=5)
    assert refunded == paid[::-1] != []
    assert ("is undone with its stored arguments" in caplog.text) is (
        task in ("random_key", "changed_outside")
    )


@app.task
async def charge(key: str) -> str:
    return pay(key)


@app.task
async def order(ctx: Context, name: str) -> None:
    async def outer() -> None:
        await ctx.step("inner", pay, "a")

    await ctx.undo(name, refund, [])
    await ctx.step("outer", outer)
    await ctx.call(charge, "b")
    await ctx.map(charge, ["c"])
    await ctx.using(retries=1).step("pay", pay, "d")


@pytest.mark.parametrize("name", ["refund", "outer", "inner", "charge", "map:charge", "pay"])
async def test_a_name_of_no_step_gets_a_warning(ff, name, caplog) -> None:
    """A rerun would keep the payment that was refunded."""
    await (await ff.submit(order, name=name)).result()
    assert ["ctx.undo('refund') names no step" in line for line in caplog.messages] == [True] * (
        name == "refund"
    )


@app.task
async def gives_up(ctx: Context) -> None:
    async def branch() -> None:
        await ctx.undo("pay", refund, [])
        await ctx.step("pay", pay, "a")

    async def cached() -> None: ...

    await ctx.first("price", paid=branch(), cached=cached())


async def test_a_branch_that_is_cancelled_before_its_step_gets_no_warning(ff, caplog) -> None:
    await (await ff.submit(gives_up)).result()
    assert not paid and not caplog.messages


@app.task
async def returns_meanwhile(ctx: Context, rounds: int) -> None:
    async def branch() -> None:
        await ctx.undo("pay", refund, [])
        await ctx.step("pay", pay, "a")

    await ctx.step("first", int)
    task = asyncio.create_task(branch())
    for _ in range(rounds):
        await asyncio.sleep(0)
    task.cancel()


@pytest.mark.parametrize("rounds", range(1, 5))
async def test_nor_does_one_whose_cancel_arrives_after_the_return(ff, caplog, rounds: int) -> None:
    await (await ff.submit(returns_meanwhile, rounds)).result()
    assert not any("names no step" in line for line in caplog.messages)


async def refund_or_refuse(key: str) -> None:
    if key in refusing:
        raise PermanentError("the bank refuses")
    refunded.append(key)


@app.task
async def pays_per_attempt(ctx: Context) -> None:
    await ctx.undo("pay", refund_or_refuse, str(ctx.attempt))
    await ctx.step("pay", asyncio.sleep, 0)
    raise PermanentError("sold out")


@pytest.mark.parametrize("refused_until", [*itertools.product(range(3), range(1, 3), [2])], ids=str)
async def test_reruns_from_a_step_have_each_payment_refunded_once(ff, refused_until) -> None:
    """The refund of each attempt fails in all undoings up to one. Later attempts move its number meanwhile."""
    run = await ff.client.submit(pays_per_attempt)
    for attempt in range(4):
        refusing.clear()
        refusing.update(str(each) for each, last in enumerate(refused_until) if attempt <= last)
        if attempt:
            await run.rerun(from_step="pay")
        await ff.advance(minutes=1)
    assert sorted(refunded) == [*"0123"]


async def test_a_rerun_drops_no_refund_of_an_earlier_attempt(ff) -> None:
    refusing.add("0")
    run = await ff.client.submit(pays_per_attempt)
    for from_step in ("pay", ""):
        await ff.advance(minutes=1)
        await run.rerun(from_step=from_step)
    refusing.clear()
    await ff.advance(minutes=1)
    assert sorted(refunded) == ["0", "1"]
    assert (await run.describe()).failure.category == "not_undone"


@app.task
async def pays_in_a_loop(ctx: Context) -> None:
    for item in "abc":
        await ctx.undo("charge", refund_or_refuse, await ctx.call(charge, item))
    raise PermanentError("sold out")


@pytest.mark.parametrize("from_step", ["charge (2)", "charge (3)"])
@pytest.mark.parametrize("refused", ["a", "b", "c", "ab", "ac", "bc"])
async def test_a_rerun_from_the_middle_of_a_loop_repeats_no_refund(ff, refused, from_step) -> None:
    refusing.update(refused)
    run = await ff.client.submit(pays_in_a_loop)
    await ff.advance(minutes=1)
    refusing.clear()
    await run.rerun(from_step=from_step)
    await ff.advance(minutes=1)
    kept = "a" if from_step == "charge (2)" else "ab"
    assert [refunded.count(each) for each in kept] == [1] * len(kept)


@app.task
async def reserves(ctx: Context, key: str) -> None:
    await ctx.undo("reserve", refund_or_refuse, await ctx.step("reserve", str, key))


@app.task
async def reserves_per_attempt(ctx: Context) -> None:
    await ctx.step("begin", int)
    await ctx.map(reserves, [f"{each}{ctx.attempt}" for each in "ab"])
    if ctx.attempt < 2:
        raise PermanentError("sold out")


async def test_an_undoing_that_has_succeeded_lets_reruns_go_on(ff) -> None:
    """A failed one before it has the older call under another name."""
    refusing.update(["a0", "b0"])
    run = await ff.client.submit(reserves_per_attempt)
    await ff.advance(minutes=1)
    refusing.remove("a0")
    for from_step in ("begin", "", ""):
        await run.rerun(from_step=from_step)
        await ff.advance(minutes=1)
        refusing.clear()
    assert (await run.state(), sorted(refunded)) == ("completed", ["a0", "a1", "b0", "b1"])


@app.task(retries=1)
async def pays_before_it_begins_anew(ctx: Context, is_first: bool = True) -> None:
    if not is_first:
        raise PermanentError("sold out")
    await ctx.undo("label", asyncio.sleep, await ctx.step("label", int))
    await ctx.undo("pay", refund_or_refuse, str(min(ctx.attempt, 1)))
    await ctx.step("pay", divmod, 1, ctx.attempt)
    await ctx.begin_anew(is_first=False)


async def test_going_back_repeats_no_refund_of_an_earlier_attempt(ff) -> None:
    refusing.add("1")
    run = await ff.client.submit(pays_before_it_begins_anew)
    await ff.advance(minutes=1)
    refusing.clear()
    await run.rerun()
    await ff.advance(minutes=1)
    assert refunded == ["0", "1"]


@app.task
async def pays_behind_a_step(ctx: Context) -> None:
    await ctx.undo("label", asyncio.sleep, await ctx.step("label", int))
    await pays_per_attempt.function(ctx)


async def test_a_rerun_that_drops_a_later_registration_repeats_no_refund(ff) -> None:
    """The undone step comes again between the first two registrations."""
    run = await ff.client.submit(pays_behind_a_step)
    for refused, from_step in (("0", "pay"), ("1", "label")):
        refusing.add(refused)
        await ff.advance(minutes=1)
        await run.rerun(from_step=from_step)
        refusing.clear()
    await ff.advance(minutes=1)
    assert refunded == ["0", "2"]


@app.task
async def registers_before_its_calls(ctx: Context) -> None:
    for item in "ab":
        await ctx.undo("charge", refund_or_refuse, item)
        await ctx.call(charge, item)
    raise PermanentError("sold out")


async def test_a_registration_that_has_run_serves_no_new_call(ff) -> None:
    refusing.add("b")
    run = await ff.client.submit(registers_before_its_calls)
    await ff.advance(minutes=1)
    await run.rerun(from_step="charge")
    await ff.advance(minutes=1)
    assert refunded.count("a") == paid.count("a") == 2


@app.task
async def succeeds_at_first(ctx: Context) -> None:
    for item in "abc":
        await ctx.undo("charge", refund_or_refuse, await ctx.call(charge, item))
        await ctx.step(f"label {item}", int)
    if ctx.attempt == 1:
        raise PermanentError("sold out")


async def test_a_loop_of_a_success_is_not_left_undone_in_part(ff) -> None:
    refusing.add("a")
    run = await ff.client.submit(succeeds_at_first)
    for from_step in ("charge (3)", "label b", ""):
        await ff.advance(minutes=1)
        if from_step == "label b":
            refusing.clear()
        await run.rerun(from_step=from_step)
    await ff.advance(minutes=1)
    assert (await run.state(), sorted(refunded)) == ("completed", [*"abc"])
    assert paid[-3:] == [*"abc"]
