"""A branch fails outside of steps, or cleans up after a failure. The retry gives each branch its own results."""

from __future__ import annotations

import asyncio
import contextlib
import random

import pytest

from flowfabric import App, Context, RetryableError, StepFailed
from tests.worker.test_detours import SEEDS, app, finish, notify, say, sent, starts, work, work_for


@pytest.fixture
def flowfabric_app() -> App:
    sent.clear()
    return app


@app.task(retries=3)
async def fans_out(ctx: Context, how: str, joins: str, failures: list[int], rounds: list[int]) -> list[str]:
    """Each branch fails outside of steps in its first attempts, some rounds of the event loop after a step."""

    async def one(number: int) -> str:
        if rounds:
            await ctx.step(f"read {number}", int)
            for _ in range(rounds[number]):
                await asyncio.sleep(0)
        await work(ctx, "outside", times=failures[number])
        return await say(ctx, how, str(number))

    branches = [asyncio.ensure_future(one(number)) for number in range(len(failures))]
    if joins == "collects":
        await asyncio.gather(*branches, return_exceptions=True)
    elif joins == "waits":
        await asyncio.wait(branches)
    if joins != "raises" and [each for each in branches if each.exception()]:
        raise RetryableError("some have failed")
    return await asyncio.gather(*branches)


@pytest.mark.parametrize("joins", ["raises", "collects", "waits"])
@pytest.mark.parametrize("how", ["call", "map", "workflow", "branch"])
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_branch_that_has_failed_outside_of_steps_takes_no_other_call(ff, how, joins, seed) -> None:
    chance = random.Random(f"{how} {joins} {seed}")
    failures = [*chance.sample([0, 0, 1, chance.choice([0, 1, 2])], 4), 0]
    rounds = chance.choice([[], chance.choices(range(3), k=5)])
    assert await finish(ff, fans_out, how, joins, failures, rounds) == ([*"01234"], [])
    assert sorted(sent) == [*"01234"]


@app.task(retries=1)
async def fails_at_a_replay(ctx: Context, collects: bool) -> list[str]:
    async def one(text: str) -> str:
        if text == "a" and ctx.is_resumed and not ctx.retry_count:
            raise ConnectionError("outside of steps")
        return await ctx.call(notify, text)

    found = await asyncio.gather(*map(one, "abc"), return_exceptions=collects)
    if isinstance(found[0], Exception):
        raise found[0]
    return found


@pytest.mark.parametrize("collects", [False, True])
async def test_a_branch_that_fails_at_a_later_start_leaves_the_retry_its_numbers(ff, collects) -> None:
    assert (await finish(ff, fails_at_a_replay, collects))[0] == sorted(sent) == [*"abc"]


@app.task
async def slowly(ctx: Context, text: str) -> None:
    await ctx.step("send", sent.append, text)
    await ctx.sleep("long", 5)


@app.task(retries=1)
async def gives_up(ctx: Context, collects: bool) -> None:
    """The second call takes the number of the first one: after the failure, or even after the handler's end."""

    async def impatient() -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ctx.call(slowly, "first"), 1)
        await ctx.call(slowly, "second")

    async def late() -> None:
        await ctx.step("little", asyncio.sleep, 0.5)
        await work(ctx, "outside")

    busy = ctx.step("busy", asyncio.sleep, 3)
    if any(await asyncio.gather(impatient(), late(), busy, return_exceptions=collects)):
        raise RetryableError("again")


@pytest.mark.parametrize("collects", [False, True])
async def test_a_call_that_is_given_up_beside_a_failed_branch_is_not_made_again(ff, collects) -> None:
    await finish(ff, gives_up, collects)
    assert sent == ["first", "second"]


@app.task(retries=1)
async def tidies(ctx: Context, count: int) -> None:
    async def one(number: int) -> None:
        try:
            await work(ctx, "step", f"work {number}", times=2)
        except StepFailed:
            await say(ctx, "step", str(number))
            if not ctx.retry_count:
                raise

    await asyncio.gather(*map(one, range(count)))


@pytest.mark.parametrize("count", [1, 2])
async def test_numbered_steps_that_clean_up_in_several_branches_are_warned_of(ff, count) -> None:
    _, warnings = await finish(ff, tidies, count)
    assert ["got its number after" in each for each in warnings] == [True] * (count - 1)


@app.task(retries=1)
async def cancels(ctx: Context, trouble: str, in_body: bool) -> None:
    async def limited(name: str) -> None:
        try:
            async with asyncio.timeout(3):
                await ctx.step(name, asyncio.sleep, 2.5)
        except asyncio.CancelledError:
            await ctx.step(f"tidy {name}", int)
            raise

    async def late() -> None:
        await ctx.step("little", asyncio.sleep, 2)
        await work(ctx, trouble)

    async with asyncio.TaskGroup() as group:
        group.create_task(limited("a"))
        group.create_task(limited("b"))
        await late() if in_body else group.create_task(late())


@pytest.mark.parametrize("in_body", [False, True])
@pytest.mark.parametrize("trouble", ["step", "outside"])
async def test_the_cancels_of_a_failed_group_are_forgotten(ff, trouble, in_body) -> None:
    """Else the retry would wait for them again, until its limits have passed."""
    assert await finish(ff, cancels, trouble, in_body) == (None, [])


@app.task
async def goes_on(ctx: Context) -> None:
    call = say(ctx, "call", str(next(starts)))
    await asyncio.gather(work(ctx, "outside"), call, return_exceptions=True)
    await ctx.sleep("rest", 1)


async def test_a_call_beside_a_failed_branch_keeps_its_number_in_its_attempt(ff) -> None:
    await finish(ff, goes_on)
    assert len(sent) == 1


@app.task(retries=1)
async def stamps(ctx: Context, trouble: str) -> list[object]:
    """The call is made before a failure outside of steps, or after a step's failure that is final."""
    branches = [ctx.call(notify, f"attempt {ctx.retry_count}"), work(ctx, trouble, times=9)]
    if trouble != "outside":
        await asyncio.gather(branches.pop(), return_exceptions=True)
    first, *_ = await asyncio.gather(*branches, return_exceptions=True)
    await work(ctx, "outside")
    return [first]


@pytest.mark.parametrize("trouble", ["outside", "step", "limit", "wait"])
async def test_a_failed_branch_leaves_other_calls_their_numbers(ff, trouble) -> None:
    assert (await finish(ff, stamps, trouble))[0] == sent == ["attempt 0"]


async def clean_up_slowly() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(1.5)  # sleeps: by virtual time


@app.task(retries=3)
async def takes_turns(ctx: Context, ways: list[tuple[str, int]], collects: bool) -> list[int]:
    async def fail(seconds: int) -> None:
        await asyncio.sleep(seconds)
        if ctx.retry_count == 0:
            raise ConnectionError("no answer")

    async def recover(seconds: int) -> None:
        if "tried" not in sent:
            sent.append("tried")
            raise ConnectionError("no answer")
        await asyncio.sleep(seconds)

    async def branch(number: int, way: str, seconds: int) -> int:
        if way == "sleep":
            await asyncio.sleep(seconds)
        elif way == "limit":
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ctx.step(f"work {number}", asyncio.sleep, 9), seconds)
        elif way == "cancel":
            work = asyncio.create_task(ctx.step(f"work {number}", clean_up_slowly))
            await ctx.step(f"watch {number}", asyncio.sleep, seconds)
            work.cancel()
            await asyncio.wait([work])
        elif way == "fail":
            await ctx.step(f"work {number}", fail, seconds)
        elif way == "second try":
            await ctx.using(retries=1, backoff="1ms").step(f"work {number}", recover, seconds)
        else:
            await ctx.step(f"work {number}", asyncio.sleep, seconds)
        return await ctx.step(ctx.unique_name("turn"), asyncio.sleep, 0, number)

    branches = (branch(number, *way) for number, way in enumerate(ways))
    found = await asyncio.gather(*branches, return_exceptions=collects)
    if failed := [each for each in found if isinstance(each, Exception)]:
        raise failed[0]
    return found


@pytest.mark.parametrize("collects", [False, True])
@pytest.mark.parametrize("way", ["sleep", "limit", "cancel", "step", "second try"])
@pytest.mark.parametrize("seconds", [(1, 1, 1), (1, 2, 3), (1, 2, 2), (2, 1, 3), (1, 3, 2)])
@pytest.mark.parametrize("order", [1, -1])
async def test_a_forgotten_timer_swaps_no_numbers_in_silence(ff, collects, way, seconds, order) -> None:
    """The timer runs anew at the retry, so other branches overtake its own. A cancel takes no time any more."""
    ways = [*zip(["fail", way, "step"], seconds, strict=True)][::order]
    run = await ff.client.submit(takes_turns, ways, collects)
    await ff.advance(minutes=5)
    is_warned = any(
        "got its number after" in each.text for each in [each async for each in run.log(follow=False)]
    )
    assert await run.result() == [0, 1, 2] or is_warned
    ends_s = {"sleep": seconds[1], "limit": seconds[1], "cancel": seconds[1] + 1.5}
    assert not is_warned or seconds[0] <= ends_s.get(way, 0)


@app.task(retries=1)
async def follows_a_failure(ctx: Context, link: str, other: str) -> list[str]:
    """A task takes a number after the failure of another one, without getting that failure itself."""
    pool, has_ended = asyncio.Semaphore(1), asyncio.Event()

    async def fail() -> None:
        await asyncio.sleep(1 + 4 * ctx.retry_count)
        if ctx.retry_count == 0:
            raise ConnectionError("no answer")

    async def attempt() -> None:
        try:
            async with pool:
                await ctx.step("work", fail)
        finally:
            has_ended.set()

    async def follow() -> str:
        if link in ("pool", "relay"):
            await pool.acquire()
        else:
            await (has_ended.wait() if link == "event" else asyncio.wait([first]))
        if link == "relay":
            return await asyncio.create_task(take("follower", after=ctx.step("more", int)))
        return await take("follower", after=asyncio.sleep(0))

    async def take(name: str, after) -> str:
        await after
        return await ctx.step(ctx.unique_name("turn"), str, name)

    first = asyncio.create_task(attempt())
    beside = ctx.sleep("nap", 2) if other == "sleep" else ctx.step("beside", asyncio.sleep, 2)
    found = await asyncio.gather(follow(), take("other", after=beside))
    await first
    return found


@pytest.mark.parametrize("other", ["step", "sleep"])
@pytest.mark.parametrize("link", ["pool", "event", "wait", "relay"])
async def test_a_branch_behind_a_failed_one_swaps_no_numbers_in_silence(ff, link, other) -> None:
    found, log = await finish(ff, follows_a_failure, link, other)
    assert found == ["follower", "other"] or any("got its number after" in line for line in log)


@app.task
async def notify_after(ctx: Context, text: str, seconds: int) -> str:
    await ctx.step("send", sent.append, text)
    await ctx.sleep("slow", seconds)
    return text


@app.task(retries=1)
async def polls(ctx: Context, orders: list[str]) -> str:
    """Calls that are made again in another order skip numbers. The retry finds them by arguments, and skips none."""

    async def branch() -> str:
        for turn, order in enumerate(orders):
            calls = {name: ctx.call(notify_after, name, 5) for name in order}
            await ctx.first(f"turn {turn}", **calls, tick=1)
        await asyncio.gather(*(ctx.call(notify_after, name, 5) for name in orders[-1]))
        return await ctx.call(notify_after, "last", 0)

    failure, found = await asyncio.gather(work(ctx, "outside"), branch(), return_exceptions=True)
    if failure is not None:
        raise failure
    return found


@pytest.mark.parametrize(
    "orders", [["ab"], ["ab", "ba"], ["ab", "ba", "ab"], ["abc", "cba"], ["abc", "bca"]], ids=str
)
async def test_calls_of_several_starts_are_one_detour(ff, orders) -> None:
    assert await finish(ff, polls, orders) == ("last", [])
    assert sorted(sent) == [*orders[0], "last"]


@app.task
async def goes_on_without(ctx: Context, failing: str) -> list[str]:
    async def one(text: str) -> str:
        if text == failing and "later" in sent:
            raise ConnectionError("outside of steps")
        return await ctx.call(notify, text)

    found = await asyncio.gather(*map(one, "abc"), return_exceptions=True)
    await ctx.step("mark", sent.append, "later")
    await ctx.sleep("later", 1)
    return [each for each in found if isinstance(each, str)]


@pytest.mark.parametrize("failing", "abc")
async def test_calls_take_no_stored_results_of_a_failed_branch_in_silence(ff, failing) -> None:
    found, lines = await finish(ff, goes_on_without, failing)
    is_warned = any("now gets another `text`" in line for line in lines)
    assert is_warned == (found != [each for each in "abc" if each != failing]) == (failing != "c")


@pytest.mark.parametrize("joins", ["collects", "waits"])
@pytest.mark.parametrize("rounds", [[], [0, 0, 0], [2, 1, 0], [0, 2, 1]], ids=str)
@pytest.mark.parametrize("failures", [[0, 0, 0], [1, 0, 0], [0, 1, 0], [0, 0, 1], [2, 1, 0]], ids=str)
async def test_a_branch_that_has_failed_outside_of_steps_swaps_no_numbers_in_silence(
    ff, joins, failures, rounds
) -> None:
    found, lines = await finish(ff, fans_out, "step", joins, failures, rounds)
    assert any("got its number after" in line for line in lines) == (found != [*"012"])


@app.task(retries=1)
async def fails_twice(ctx: Context, trouble: str, other: str) -> float:
    """A task group fails, and cancels a long step. The attempt ends of another failure, or beside a pause."""
    began = asyncio.get_running_loop().time()

    async def late() -> None:
        await ctx.step("little", asyncio.sleep, 60)
        await work(ctx, trouble)

    async def delay() -> None:
        await ctx.step("as little", asyncio.sleep, 60)
        if not ctx.retry_count:
            await ctx.delay(1)

    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ctx.step("long", asyncio.sleep, 100))
            tasks.create_task(late())
            if other == "pause":
                tasks.create_task(delay())

    async def later() -> None:
        await ctx.step("more", asyncio.sleep, 70)
        await work(ctx, other, "other work")

    if other == "pause":
        await group()
    else:
        for found in await asyncio.gather(later(), asyncio.create_task(group()), return_exceptions=True):
            if found is not None:
                raise found
    return asyncio.get_running_loop().time() - began


@pytest.mark.parametrize(
    ("trouble", "other"),
    [
        ("step", "step"),
        ("tries", "step"),
        ("call", "step"),
        ("step", "outside"),
        ("step", "pause"),
        ("outside", "pause"),
        ("outside", "outside"),
    ],
)
async def test_a_retry_does_not_wait_for_the_cancels_of_another_forgotten_failure(ff, trouble, other) -> None:
    assert await finish(ff, fails_twice, trouble, other) == (pytest.approx(100, abs=3), [])


@app.task(retries=1)
async def is_late_beside(ctx: Context, limit: str) -> object:
    """A failure shares its turn with a step of another branch. That branch then begins a late step again."""

    async def limited() -> str:
        await asyncio.gather(ctx.step("quick", work_for, 1, False))
        slow = asyncio.ensure_future(ctx.step("slow", work_for, 3, False))
        if limit == "wait" and (await asyncio.wait([slow], timeout=1))[1]:
            slow.cancel()
        with contextlib.suppress(TimeoutError, asyncio.CancelledError):
            await asyncio.wait_for(slow, 1)
            return "in time"
        await ctx.step("slow", work_for, 3, False)
        return "again"

    failing = ctx.step("work", work_for, 1, not ctx.attempt)
    _, found = await asyncio.gather(failing, limited(), return_exceptions=True)
    if not ctx.attempt:
        raise ConnectionError
    return found


@pytest.mark.parametrize("limit", ["wait", "wait_for"])
async def test_a_time_limit_keeps_its_cancel_beside_a_forgotten_failure(ff, limit) -> None:
    assert await finish(ff, is_late_beside, limit) == ("again", [])
