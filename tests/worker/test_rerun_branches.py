"""A rerun repeats undone work in its branches, which then take numbered names in another order."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from flowfabric import App, Context, PermanentError, StepFailed
from flowfabric.worker.undo import Undos

app = App("branches")
chance = random.Random()
paid: Counter[str] = Counter()
held: Counter[str] = Counter()
swapped: list[str] = []
WAYS = (
    *("step", "inner", "nap", "book", "quote", "quote", "map", "receipt", "submit", "fail", "flaky", "sleep"),
    *("own", "only own", "sour", "second", "limited", "before", "two", "cleanup", "first"),
)


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    held.clear()
    swapped.clear()
    return app


async def hold(word: str) -> str:
    held[word] += 1
    return f"{word} {chance.random()}"


async def release(word: str) -> None:
    held[word] -= 1


async def pay(word: str) -> None:
    paid[word] += 1


async def take_time() -> None:
    await asyncio.sleep(chance.randrange(4))


async def reserve(ctx: Context, word: str) -> str:
    async def slowly() -> str:
        await take_time()
        return await hold(word)

    booking = await ctx.step(word, slowly)
    await ctx.undo(word, release, word)
    return booking


@app.task
async def service(ctx: Context, word: str, books: bool = False, fails: bool = False) -> str:
    if fails:
        await ctx.step("fail", fail_once, f"failure of {word}", PermanentError)
    await ctx.step("wait", take_time)
    await (reserve(ctx, word) if books else ctx.step("pay", pay, word))
    return word


@app.task
async def courier(ctx: Context, word: str) -> None:
    await ctx.sleep("on the way", "90s")
    await ctx.step("pay", pay, word)


@app.task
async def desk(ctx: Context, word: str, has_undo: bool) -> str:
    await ctx.step("wait", take_time)
    if word.startswith("no"):
        raise PermanentError("sold out")
    return await (reserve(ctx, word) if has_undo else ctx.step("hold", hold, word))


agent = app.task(desk.function, name="agent")


async def free(word: str) -> None:
    held[word] = 0


async def fail_once(word: str, error: type[Exception]) -> None:
    await take_time()
    if not paid[word]:
        await pay(word)
        raise error("not yet")


async def do(ctx: Context, way: str, word: str) -> None:
    match way:
        case "step":
            await reserve(ctx, word)
        case "inner":
            await ctx.step(f"around {word}", reserve, ctx, word)
        case "nap":
            await ctx.step(word, take_time)
        case "submit":
            await ctx.submit(courier.using(name=word), word)
        case "fail" | "flaky":
            await ctx.step(word, fail_once, word, PermanentError if way == "fail" else ConnectionError)
        case "sleep":
            await ctx.sleep(word, 2)
        case "own" | "only own":
            assert (await ctx.call(desk, word, way == "own")).startswith(word)
            await ctx.undo("desk", release, word)
        case "second":
            with pytest.raises(StepFailed):
                await ctx.call(desk, f"no {word}", True)
            await do(ctx, "own", word)
        case "limited":
            assert (await asyncio.wait_for(ctx.call(desk, word, True), 999)).startswith(word)
            await ctx.undo("desk", release, word)
        case "before":
            await ctx.undo("agent", free, word)
            assert (await ctx.call(agent, word, False)).startswith(word)
        case "two":
            words = [f"{word}a", f"{word}b"]
            await asyncio.gather(*(ctx.call(desk, each, True) for each in words))
            for each in words:
                await ctx.undo("desk", release, each)
        case "cleanup":
            try:
                await do(ctx, "flaky", word)
            except StepFailed:
                await do(ctx, "own", f"cleanup of {word}")
                raise
        case "first":
            await ctx.first(word, soon=1, quote=do(ctx, "quote", word))
        case "sour":
            assert await ctx.call(service, word, fails=True) == word
        case "map":
            assert await ctx.map(service, [word]) == [word]
        case "receipt":  # its argument is another one in the rerun
            booking = await reserve(ctx, word)
            assert (await ctx.call(service, booking)).startswith(word)
        case _:
            assert await ctx.call(service, word, way == "book") == word


@app.task(retries=9, backoff="1s")
async def orders(ctx: Context, branches: list[list[str]], begins_anew: bool = False) -> None:
    async def branch(number: int, ways: list[str]) -> None:
        for at, way in enumerate(ways):
            try:
                await do(ctx, way, f"{way} {number}.{at}")
            except AssertionError as error:  # a retry may hide it
                swapped.append(str(error))

    await asyncio.gather(*(branch(*each) for each in enumerate(branches)))
    if "first" in str(branches):  # it may get the number that a loser has given up
        await branch(len(branches), ["quote"])
    if begins_anew:
        await ctx.begin_anew(branches=[])
    await ctx.wait_for_signal("confirmed")


async def rerun_after(ff, submitted, pauses: list[float]):
    run = ff.client.run(submitted.id)
    for seconds in pauses:
        await ff.advance(seconds=seconds)
        if await run.state() != "failed":
            await submitted.cancel()
        await ff.advance(minutes=5)
        undoing = (await run.describe()).undoing
        assert undoing is None or undoing.public_state == "completed", undoing.failure.message
        await run.rerun()
    await ff.advance(minutes=2)
    for _ in range(9):
        if await run.state() == "failed":
            await run.rerun()
            await ff.advance(minutes=5)
    await run.signal("confirmed")
    await ff.advance(minutes=1)
    return run


@pytest.mark.parametrize("seed", range(12))
async def test_each_call_gets_its_own_result_and_is_paid_once(ff, seed: int) -> None:
    chance.seed(seed)
    ways = chance.sample(WAYS, 4)
    branches = [chance.choices(ways, k=chance.randint(1, 3)) for _ in range(chance.choice([1, 3, 3]))]
    pauses = chance.choices([1.5, 3.5, 6.5, 60, 60], k=chance.randint(1, 3))
    begins_anew = seed % 4 == 0 and "submit" not in str(branches)  # its rerun would only warn of the submit
    run = await rerun_after(ff, await ff.submit(orders, branches, begins_anew), pauses)
    await run.result()
    assert not swapped, (branches, pauses)
    assert sum(word.startswith("submit") for word in paid) == str(branches).count("submit")
    wrong = {
        word: times
        for word, times in (*paid.items(), *held.items())
        if times not in (1, "cleanup of" not in word)
    }
    assert not wrong, (branches, pauses, begins_anew)


@pytest.mark.parametrize("seconds", [1.5, 3.5, 60])
async def test_registrations_that_an_earlier_version_stored_out_of_turn_count_once(
    ff, monkeypatch, seconds
) -> None:
    chance.seed(0)
    with monkeypatch.context() as earlier:
        earlier.setattr(Undos, "choose_name", lambda _, task, *__: task)
        run = await ff.submit(orders, [["own"]] * 6)
        await ff.advance(seconds=seconds)
    await ff.advance(minutes=1)
    await run.cancel()
    await ff.advance(minutes=1)
    assert [*held.values()] == [0] * 6


async def test_a_stand_in_undoes_each_call_of_its_task(ff) -> None:
    ff.replace("undo desk", pay)
    run = await ff.submit(orders, [["second"]])
    await ff.advance(minutes=1)
    await run.cancel()
    assert paid == held == {"second 0.0": 1}


@app.task
async def fails_slowly(ctx: Context) -> None:
    await ctx.call(desk, "hotel", True)
    await asyncio.gather(do(ctx, "fail", "fail"), ctx.step("slow", asyncio.sleep, 20))
    await ctx.wait_for_signal("confirmed")


async def test_a_cancel_between_the_failures_of_step_and_attempt_is_undone_whole(ff) -> None:
    await (await rerun_after(ff, await ff.submit(fails_slowly), [15])).result()


@app.task
async def questions(ctx: Context) -> None:
    async def ask(before) -> None:
        await before
        await ctx.step(ctx.unique_name("ask"), asyncio.sleep, 9)

    await asyncio.gather(ask(reserve(ctx, "hotel")), ask(ctx.step("slow", asyncio.sleep, 5)))
    await ctx.wait_for_signal("confirmed")


async def test_a_numbered_step_gets_a_warning(ff) -> None:
    """It has no arguments to be found by."""
    run = await rerun_after(ff, await ff.submit(questions), [60])
    assert "'ask' got its number after" in "".join([each.text async for each in run.log(follow=False)])
