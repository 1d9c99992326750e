"""`ctx.first`: the first of several steps, waits, calls and times, and the same one at every start."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest

from flowfabric import App, Context, StepFailed, SyncContext, TaskFailed
from flowfabric.testing import Lab
from flowfabric.worker import calls
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play

app = App("first")
called: Counter[str] = Counter()
chosen: list[Any] = []
bodies: list[Callable[[Context], Awaitable[Any]]] = []


@pytest.fixture
def flowfabric_app() -> App:
    for each in (called, chosen, bodies):
        each.clear()
    return app


async def work(name: str, *seconds: float) -> str:
    """Take the next of these times; fail after a negative one."""
    called[name] += 1
    length = seconds[called[name] - 1]
    await asyncio.sleep(abs(length))  # sleeps: by virtual time
    if length < 0:
        raise OSError(name)
    return name


@app.task
async def elsewhere(seconds: float) -> str:
    return await work("elsewhere", seconds)


@app.task(retries=1, backoff="1s")
async def chooses(ctx: Context) -> Any:
    """Run the test's body, and start again twice."""
    chosen.append(await bodies[-1](ctx))
    await ctx.sleep("once more", "1h")
    await ctx.sleep("and again", "1h")
    return chosen[-1]


async def start(ff: Lab, body: Callable[[Context], Awaitable[Any]]) -> Any:
    bodies.append(body)
    return await ff.submit(chooses)


async def outcome(run: Any) -> Any:
    """Return the choice, which was the same at each start."""
    found = await run.result()
    assert len(chosen) >= 3 and chosen == len(chosen) * chosen[:1]
    return found


async def reply(ctx: Context) -> Any:
    return await ctx.first("reply", answer=ctx.wait_for_signal("review", type=str), late="3d")


@pytest.mark.parametrize(("days", "expected"), [(2, ["answer", "yes"]), (4, ["late", None])])
async def test_a_wait_or_a_time(ff: Lab, days: int, expected: list[Any]) -> None:
    """The run is suspended meanwhile, and the choice is one of its steps."""
    run = await start(ff, reply)
    assert await run.state == "suspended"
    await ff.advance(days=days)
    if days < 3:
        await run.signal("review", "yes")
    assert await outcome(run) == expected
    assert "first of reply" in [step.name for step in await run.steps()]
    assert await run.log() == []


async def survive_a_group(ctx: Context) -> None:
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.step("slow", work, "slow", -1))
    await ctx.step("tidy", work, "tidy", 10)


async def clean_up_after_a_limit(ctx: Context) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            try:
                await ctx.step("slow", work, "slow", 10)
            finally:
                await ctx.step("tidy", work, "tidy", 10)


@pytest.mark.parametrize("before", [survive_a_group, clean_up_after_a_limit])
async def test_a_loser_is_cancelled_also_after_a_cancel_of_its_own(ff: Lab, before) -> None:
    async def branch(ctx: Context) -> None:
        await before(ctx)
        await ctx.step("buy", work, "buy", 0)

    run = await start(ff, lambda ctx: ctx.first("offer", buy=branch(ctx), late=5))
    assert (await outcome(run), called) == (["late", None], {"slow": 1, "tidy": 1})


async def test_a_cancel_of_the_whole_race_cuts_no_cleanup_off(ff: Lab) -> None:
    async def branch(ctx: Context, seconds: int) -> None:
        try:
            await ctx.step(f"ask {seconds}", work, f"ask {seconds}", 60)
        finally:
            tidied.add(await ctx.step(f"tidy {seconds}", work, f"tidy {seconds}", seconds))

    async def body(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.first("offer", one=branch(ctx, 1), other=branch(ctx, 5)), 10)

    tidied = set()
    await outcome(await start(ff, body))
    assert tidied == {"tidy 1", "tidy 5"}


@pytest.mark.parametrize("winner", ["step", "time", "date", "call", "signal"])
async def test_every_kind_can_beat_a_step_that_runs(ff: Lab, winner: str) -> None:
    """Waits end while the step runs. It is cancelled, and never called again."""
    began = ff.clock.now_ms() / 1_000

    def seconds(label: str) -> int:
        return 10 if label == winner else 60

    async def body(ctx: Context) -> Any:
        label, _ = await ctx.first(
            "race",
            step=ctx.step("step", work, "step", seconds("step")),
            time=seconds("time"),
            date=datetime.fromtimestamp(began + seconds("date"), UTC),
            call=ctx.call(elsewhere, seconds=seconds("call")),
            signal=ctx.wait_for_signal("stop"),
        )
        return label

    run = await start(ff, body)
    await ff.advance(seconds=9)
    assert chosen == []
    if winner == "signal":
        await run.signal("stop")
    await ff.advance(seconds=3.5)
    assert chosen == [winner]
    assert await outcome(run) == winner
    assert called == {"step": 1, "elsewhere": 1}


async def test_timers_beside_a_choice_keep_their_numbers(ff: Lab) -> None:
    """They are counted by function, so branches have to begin in the same order at each start."""

    async def body(ctx: Context) -> Any:
        ended = []

        async def nap(seconds: float) -> None:
            await asyncio.sleep(seconds)  # sleeps: by virtual time
            ended.append(seconds)

        async def aside() -> None:
            await asyncio.gather(ctx.step("busy", asyncio.sleep, 9), nap(5))

        await asyncio.gather(ctx.first("race", short=nap(1), long=nap(3)), aside())
        return ended

    assert await outcome(await start(ff, body)) == [1, 5]


async def test_the_stored_choice_outweighs_the_clock(ff: Lab) -> None:
    """The winner is far slower at later starts, outside of steps. The loser still begins nothing."""

    async def own() -> str:
        event = asyncio.Event()
        asyncio.get_running_loop().call_later(
            600 if chosen else 1, event.set
        )  # a timer that the engine does not see
        await event.wait()
        return "own"

    async def two_steps(ctx: Context) -> None:
        await ctx.step("one", work, "one", 5)
        await ctx.step("two", work, "two", 0)

    async def body(ctx: Context) -> Any:
        return await ctx.first("race", steps=two_steps(ctx), own=own())

    assert await outcome(await start(ff, body)) == ["own", "own"]
    assert (called["one"], called["two"]) == (1, 0)


@pytest.mark.parametrize("early", [True, False])
async def test_no_message_is_lost_between_two_inboxes(ff: Lab, early: bool) -> None:
    """Messages of both are there at the same instant. The loser's message stays for the next round."""

    async def body(ctx: Context) -> Any:
        if early:
            await ctx.wait_for_signal("go")
        found = []
        for number in range(6):
            label, message = await ctx.first(f"next {number}", a=ctx.inbox("a").get(), b=ctx.inbox("b").get())
            found.append(f"{label}{message.value}")
        return found

    run = await start(ff, body)
    for number in range(3):
        await run.signal("a", number)
        await run.signal("b", number)
    if early:
        await run.signal("go")
    assert sorted(await outcome(run), key=lambda each: each[0]) == ["a0", "a1", "a2", "b0", "b1", "b2"]


async def test_a_loop_polls_beside_one_call(ff: Lab) -> None:
    """A call that lost goes on, and the next round waits for the same run."""

    async def body(ctx: Context) -> Any:
        for number in range(9):
            label, value = await ctx.first(f"poll {number}", done=ctx.call(elsewhere, seconds=25), tick="10s")
            if label == "done":
                return [number, value]
        return None

    assert await outcome(await start(ff, body)) == [2, "elsewhere"]
    assert called == {"elsewhere": 1}


async def test_a_call_that_loses_while_its_result_is_read_is_made_again(ff: Lab, monkeypatch: Any) -> None:
    """Its wait has ended by then, and the next round must not take that name a second time."""
    read = calls._result

    async def read_slowly(*args: Any) -> Any:
        called["read"] += 1
        await asyncio.sleep(10 if called["read"] == 1 else 0)  # sleeps: by virtual time
        return await read(*args)

    async def body(ctx: Context) -> Any:
        for number in range(9):
            tick = ctx.step(f"tick {number}", work, f"tick {number}", 5) if number else "1s"
            label, value = await ctx.first(f"poll {number}", done=ctx.call(elsewhere, seconds=2), tick=tick)
            if label == "done":
                return [number, value]
        return None

    monkeypatch.setattr(calls, "_result", read_slowly)
    assert (await outcome(await start(ff, body)))[1] == "elsewhere"
    assert called["elsewhere"] == 1


async def test_an_error_without_a_pause_wins_at_each_start(ff: Lab) -> None:
    """No choice is stored for it."""

    async def refuses() -> None:
        raise ValueError

    async def body(ctx: Context) -> Any:
        try:
            return await ctx.first("race", refuses=refuses(), other=asyncio.sleep(0))
        except ValueError:
            return await ctx.step("after", work, "after", 1)

    assert await outcome(await start(ff, body)) == "after"


async def test_races_nest(ff: Lab) -> None:
    """A branch may be another `ctx.first`, which wins or is cancelled as a whole."""

    async def body(ctx: Context) -> Any:
        inner = ctx.first("inner", a=ctx.step("a", work, "a", 9), b=ctx.step("b", work, "b", 5))
        lost = ctx.first("lost", c=ctx.step("c", work, "c", 20), late="1m")
        return await ctx.first("outer", inner=inner, lost=lost)

    assert await outcome(await start(ff, body)) == ["inner", ["b", "b"]]
    assert called == {"a": 1, "b": 1, "c": 1}


@pytest.mark.parametrize("is_caught", [True, False])
async def test_the_error_of_the_first_branch_is_raised(ff: Lab, is_caught: bool) -> None:
    """Caught, it stays. Otherwise the next attempt races again."""

    async def body(ctx: Context) -> Any:
        try:
            return await ctx.first(
                "race", a=ctx.step("a", work, "a", -1, 9), b=ctx.step("b", work, "b", 5, 5)
            )
        except StepFailed as failed:
            if not is_caught:
                raise
            return failed.name

    assert await outcome(await start(ff, body)) == ("a" if is_caught else ["b", "b"])
    assert called == dict.fromkeys("ab", 1 if is_caught else 2)


async def test_a_loser_cleans_up_across_a_crash(ff: Lab) -> None:
    """`ctx.first` returns when the cancelled branches have ended, also with steps of their own."""

    async def books(ctx: Context) -> None:
        try:
            await ctx.wait_for_signal("confirmed")
        except asyncio.CancelledError:
            await ctx.step("release", work, "release", 1, 1)
            raise

    async def body(ctx: Context) -> Any:
        return await ctx.first("race", books=books(ctx), quick=ctx.step("quick", work, "quick", 1))

    ff.crash_at("release")
    assert await outcome(await start(ff, body)) == ["quick", "quick"]
    assert called == {"quick": 1, "release": 2}


@pytest.mark.parametrize("own", ["step", "sleep", "flush", "undo"])
async def test_a_branch_in_the_background_begins_at_each_start(ff: Lab, own: str) -> None:
    """The handler's own call must not return before that, or the steps of both swap their numbers."""

    async def body(ctx: Context) -> Any:
        async def books() -> None:
            await ctx.step(ctx.unique_name("book"), work, "a", 2)

        branch = asyncio.create_task(books())
        match own:
            case "step":
                await ctx.step("own", work, "own", 1)
            case "sleep":
                await ctx.sleep("own", 0)
            case "flush":
                await ctx.stream("own")
                await ctx.flush()
            case _:
                await ctx.undo("own", print)
        found = await ctx.step(ctx.unique_name("book"), work, "b", 3)
        await branch
        return found

    assert await outcome(await start(ff, body)) == "b"


@pytest.mark.parametrize("order", [("polls", "books"), ("books", "polls")])
async def test_a_winner_that_awaits_nothing_lets_the_others_catch_up(ff: Lab, order: tuple[str, str]) -> None:
    """The loser's steps keep their numbers: a later step must not get the result of one of them."""

    async def body(ctx: Context) -> Any:
        booked = asyncio.Event()

        async def polls() -> None:
            if not ctx.is_resumed:
                await booked.wait()
                await ctx.delay("1m")

        async def books() -> None:
            for name in "ab":
                await ctx.step(ctx.unique_name("book"), work, name, 1)
            booked.set()
            await ctx.wait_for_signal("confirmed")

        branches = {"polls": polls, "books": books}
        label, _ = await ctx.first("race", **{name: branches[name]() for name in order})
        return label, await ctx.step(ctx.unique_name("book"), work, "c", 1)

    run = await start(ff, body)
    assert await outcome(run) == ["polls", "c"]
    assert called == dict.fromkeys("abc", 1) and not await run.log()


@app.task(formerly="afar")
async def renamed() -> str:
    return await work("renamed", 1)


async def test_check_accepts_a_call_that_has_lost_to_an_instant_branch(ff: Lab) -> None:
    """The next attempt cancels it before it begins. Its end has left a waitpoint all the same."""

    async def body(ctx: Context) -> Any:
        await ctx.first("race", shows=ctx.progress(50), calls=ctx.call(renamed))
        await ctx.step("wrap", work, "wrap", 2, 2)
        return await ctx.step("pack", work, "pack", 600)

    bodies.append(body)
    ff.crash_at("wrap")
    run = await ff.client.submit(chooses)
    await ff.advance(minutes=2)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    assert (await asyncio.to_thread(play, history, chooses)).message == "does 'pack'"
    await ff.advance(hours=3)
    assert (await outcome(run), called) == ("pack", {"renamed": 1, "wrap": 2, "pack": 1})
    assert not [line async for line in run.log()]


async def twice(ctx: Context) -> None:
    await ctx.first("same", now=0)
    await ctx.first("same", a=ctx.step("a", work, "a", 0))


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda ctx: ctx.first("empty"), "takes a name and then its branches"),
        (lambda ctx: ctx.first(ctx.step("a", work, "a", 0), late="1s"), "takes a name and then its branches"),
        (lambda ctx: ctx.first("x", a=ctx.step("a", work, "a", 0), b=work), "branch 'b' .* of type function"),
        (
            lambda ctx: ctx.first("x", a=ctx.step("a", work, "a", 0), late="soon"),
            "late='soon' is not a length",
        ),
        (twice, "'first of same' is used twice"),
    ],
)
async def test_a_wrong_call_begins_nothing(ff: Lab, body: Any, message: str) -> None:
    """The run fails with the way out, and no step has run."""
    with pytest.raises(TaskFailed, match=message):
        await (await start(ff, body)).result()
    assert not called


@app.task
def plainly(ctx: SyncContext) -> Any:
    chosen.append(ctx.first("reply", answer=lambda ctx: ctx.wait_for_signal("review", type=str), late="3d"))
    ctx.sleep("once more", "1h")
    ctx.sleep("and again", "1h")
    return chosen[-1]


@pytest.mark.parametrize(("days", "expected"), [(2, ["answer", "yes"]), (4, ["late", None])])
async def test_a_plain_function_chooses_too(ff: Lab, days: int, expected: list[Any]) -> None:
    """Its branches are functions of the asynchronous context."""
    run = await ff.submit(plainly)
    assert await run.state == "suspended"
    await ff.advance(days=days)
    if days < 3:
        await run.signal("review", "yes")
    assert await outcome(run) == expected


async def test_a_choice_by_asyncio_that_cannot_be_repeated_is_in_the_log(ff: Lab) -> None:
    """A branch takes a minute longer before its step, by a clock that the engine does not see."""

    async def body(ctx: Context) -> Any:
        async def branch() -> None:
            event = asyncio.Event()
            asyncio.get_running_loop().call_later(60 if chosen else 0, event.set)
            await event.wait()
            await ctx.step("a", work, "a", 1)

        await asyncio.gather(branch(), ctx.step("b", work, "b", 2))

    run = await start(ff, body)
    await outcome(run)
    assert "'a' came before 'b' at an earlier start, and after it now" in (await run.log())[0]
    assert called == {"a": 1, "b": 1}


async def test_a_branch_gets_its_former_time_outside_of_steps(ff: Lab) -> None:
    """Half a second of I/O before its step is no event. The branch is still the first at each start."""

    async def body(ctx: Context) -> Any:
        async def branch() -> str:
            await ctx.step("before", work, "before", 1)
            event = asyncio.Event()
            asyncio.get_running_loop().call_later(0.5, event.set)
            await event.wait()
            return await ctx.step("a", work, "a", 1)

        return [await each for each in asyncio.as_completed([branch(), ctx.step("b", work, "b", 5)])]

    run = await start(ff, body)
    await outcome(run)
    assert (chosen, await run.log()) == (3 * [["a", "b"]], [])


async def test_a_branch_that_goes_on_beside_an_unread_failure_does_not_answer_it(ff: Lab) -> None:
    """The task raises a summary of its branches. The next attempt tries the failed step again."""

    async def fail_once() -> str:
        called["flaky"] += 1
        if called["flaky"] == 1:
            raise ConnectionError
        return "flaky"

    async def body(ctx: Context) -> Any:
        async def other() -> str:
            await asyncio.sleep(5)  # sleeps: by virtual time
            return await ctx.step("later", work, "later", 1)

        branches = [asyncio.create_task(each) for each in (ctx.step("flaky", fail_once), other())]
        await asyncio.wait(branches)
        if any(each.exception() for each in branches):
            raise RuntimeError("some have failed")
        return [each.result() for each in branches]

    await outcome(await start(ff, body))
    assert called == {"flaky": 2, "later": 1}


async def in_a_group(part: Coroutine[Any, Any, Any]) -> Any:
    async with asyncio.TaskGroup() as group:
        group.create_task(part)


@pytest.mark.parametrize("branch", [asyncio.gather, asyncio.create_task, in_a_group])
async def test_a_branch_that_starts_after_a_caught_failure_answers_it(ff: Lab, branch: Any) -> None:
    """The fallback has run, so the next attempt must not try the first choice again."""

    async def body(ctx: Context) -> Any:
        with pytest.raises(StepFailed):
            await ctx.step("choice", work, "choice", -1, 1)
        await branch(ctx.step("fallback", work, "fallback", 1))
        if not ctx.attempt:
            raise RuntimeError("something else")

    await outcome(await start(ff, body))
    assert called == {"choice": 1, "fallback": 1}


async def in_a_block(part: Awaitable[Any]) -> Any:
    async with asyncio.timeout(10):
        return await part


async def by_wait_for(part: Awaitable[Any]) -> Any:
    return await asyncio.wait_for(part, 10)


async def in_a_task(part: Awaitable[Any]) -> Any:
    return await asyncio.create_task(asyncio.wait_for(part, 10))


@pytest.mark.parametrize("limit", [in_a_block, by_wait_for, in_a_task])
@pytest.mark.parametrize("cuts", ["step", "own code"])
async def test_only_the_limit_that_failed_an_attempt_is_forgotten(ff: Lab, limit: Any, cuts: str) -> None:
    """It is raised after a step and a wait. An earlier limit of the same line was caught, and stays expired."""

    async def body(ctx: Context) -> Any:
        with pytest.raises(TimeoutError):
            await limit(ctx.step("caught", work, "caught", 60))
        await ctx.step("act", work, "act", 1)
        slow = partial(asyncio.sleep, 1 if ctx.attempt else 60)
        try:
            return await limit(ctx.step("slow", slow) if cuts == "step" else slow())
        except TimeoutError:
            await ctx.step("notify", work, "notify", 1)
            await ctx.sleep("calm down", "1m")
            raise

    await outcome(await start(ff, body))
    assert called == {"caught": 1, "act": 1, "notify": 1}


async def test_a_limit_that_is_over_at_a_later_start_cuts_no_stored_step(ff: Lab) -> None:
    """The limit follows from a deadline, so it cancels at once an hour later. The task has got both results before."""
    deadline_ms = ff.clock.now_ms() + 60_000

    async def body(ctx: Context) -> Any:
        await asyncio.gather(ctx.step("a", work, "a", 1), ctx.step("b", work, "b", 1))
        async with asyncio.timeout((deadline_ms - ff.clock.now_ms()) / 1_000):
            return [await ctx.step(name, work, name, 1) for name in "cd"]

    assert await outcome(await start(ff, body)) == ["c", "d"]
    assert called == dict.fromkeys("abcd", 1)
