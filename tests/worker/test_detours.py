"""A retry takes another way than the attempt that failed, so the numbers of its calls stand for other work."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import sys
from collections import Counter

import pytest

from flowfabric import (
    App,
    Client,
    Context,
    PermanentError,
    RetryableError,
    SignalTimeout,
    StepFailed,
    SyncContext,
)
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play
from flowfabric.worker.members import read_members

SEEDS = range(int(os.environ.get("FLOWFABRIC_DETOUR_SEEDS", "3")))
app = App("detours")
sent: list[str] = []
starts = itertools.count()


@pytest.fixture
def flowfabric_app() -> App:
    sent.clear()
    return app


@app.task
async def notify(text: str) -> str:
    sent.append(text)
    return text


@app.task
async def parse(name: str, text: str) -> int:
    return int(text)


async def number_in(text: str) -> int:
    return int(text)


async def say(ctx: Context, how: str, text: str) -> str:
    match how:
        case "submit":
            await ctx.submit(notify, text)
            return text
        case "inner submit":

            async def submit() -> None:
                await ctx.submit(notify, text)

            await ctx.step(f"send {text}", submit)
            return text
        case "map":
            return (await ctx.map(notify, [text]))[0]
        case "race":
            return await ctx.race([notify], text)
        case "workflow":
            return await ctx.call(app.workflow("news").add(notify, text))
        case "branch":
            return await asyncio.create_task(ctx.call(notify, text))
        case "step":
            return await ctx.step(ctx.unique_name("notify"), str, text)
    return await ctx.call(notify, text)


async def work(ctx: Context, trouble: str, name: str = "work", times: int = 1) -> None:
    """Fail in the first attempts."""
    fails = ctx.retry_count < times
    if trouble == "step":
        await ctx.step(name, number_in, "x" if fails else "1")
    elif trouble == "tries":
        await ctx.using(retries=1).step(name, number_in, "x" if fails else "1")
    elif trouble == "limit":
        async with asyncio.timeout(1):
            await ctx.step(name, asyncio.sleep, 5 if fails else 0)
    elif trouble == "moved limit":
        async with asyncio.timeout(None) as limit:
            limit.reschedule(asyncio.get_running_loop().time() + 1)
            await ctx.step(name, asyncio.sleep, 5 if fails else 0)
    elif trouble == "wait_for":
        await asyncio.wait_for(ctx.step(name, asyncio.sleep, 5 if fails else 0), 1)
    elif trouble == "call":
        await ctx.call(parse, name, "x" if fails else "1")
    elif (
        trouble == "group"
    ):  # in a task: before Python 3.13 a failed group leaves its owner marked as cancelled
        await asyncio.create_task(work(ctx, "bare group", name, times))
    elif trouble == "bare group":
        async with asyncio.TaskGroup() as group:
            group.create_task(work(ctx, "step", name, times))
            group.create_task(ctx.step(f"beside {name}", asyncio.sleep, 2))
    elif trouble == "before a limit":
        await work(ctx, "step", name, times)
        await work(ctx, "limit", f"quick {name}", 0)
        with contextlib.suppress(TimeoutError):
            await work(ctx, "limit", f"slow {name}", 9 * name.endswith(("2", "4")))
    elif trouble in ("wait", "inbox"):
        with contextlib.suppress(() if fails else SignalTimeout):
            await (
                ctx.wait_for_signal(name, timeout=1) if trouble == "wait" else ctx.inbox(name).get(timeout=1)
            )
    elif fails:
        raise ConnectionError("outside of steps")


async def finish(ff, task, *args):
    run = await ff.submit(task, *args)
    await ff.advance(hours=1)
    return await run.result(), await run.log()


@app.task(retries=2)
async def reports(ctx: Context, how: str, trouble: str, texts: list[str]) -> str:
    try:
        await work(ctx, trouble, times=len(texts) - 1)
    except Exception as error:
        await say(ctx, how, texts[ctx.retry_count])
        raise RetryableError("again") from error
    return await say(ctx, how, texts[-1])


HOWS = ["call", "submit", "map", "race", "workflow", "branch"]
TROUBLES = [
    "step",
    "tries",
    "limit",
    "moved limit",
    "wait_for",
    "call",
    "group",
    "before a limit",
    "wait",
    "inbox",
]


@pytest.mark.parametrize("texts", ["ab", "aa", "abc", "aba"])
@pytest.mark.parametrize(
    ("how", "trouble"),
    [*((how, "step") for how in HOWS), ("call", "limit"), ("submit", "outside"), ("branch", "outside")],
)
async def test_a_call_of_an_except_block_counts_for_its_own_arguments(ff, how, trouble, texts) -> None:
    assert await finish(ff, reports, how, trouble, [*texts]) == (texts[-1], [])
    assert sent == sorted(set(texts))


@app.task(retries=1)
async def reports_otherwise(ctx: Context, first: str, then: str) -> str:
    try:
        await work(ctx, "step")
    except StepFailed:
        await say(ctx, first, "failed")
        raise
    return await say(ctx, then, "done")


@pytest.mark.parametrize(
    ("first", "then"), [*itertools.product(["call", "submit", "inner submit"], repeat=2)]
)
async def test_calls_and_submits_of_a_task_share_its_name(ff, first, then) -> None:
    assert await finish(ff, reports_otherwise, first, then) == ("done", [])
    assert sent == ["failed", "done"]


@app.task(retries=1)
async def waits_on_its_detour(ctx: Context, then: str) -> str:
    try:
        await work(ctx, "step")
    except StepFailed:
        await say(ctx, "inner submit", "failed")
        await ctx.sleep("nap", 1)  # the start that fails does not see the submit
        raise
    return await say(ctx, then, "done")


@pytest.mark.parametrize("then", ["call", "submit", "inner submit"])
async def test_the_inner_submit_of_a_detour_takes_no_name_in_silence(ff, then) -> None:
    found, lines = await finish(ff, waits_on_its_detour, then)
    assert (found, sent) == ("done", ["failed", "done"]) or "does not run" in str(lines)


@app.task(retries=1)
def reports_plainly(ctx: SyncContext) -> str:
    try:
        ctx.progress(1 / ctx.retry_count)
    except ZeroDivisionError:
        ctx.submit(notify, "failed")
        raise
    return ctx.call(notify, "done")


async def test_in_a_plain_function(ff) -> None:
    assert await finish(ff, reports_plainly) == ("done", [])
    assert sent == ["failed", "done"]


async def test_a_numbered_step_is_warned_of(ff) -> None:
    _, (warning,) = await finish(ff, reports, "step", "step", ["failed", "done"])
    assert "'notify' got its number after the failure" in warning


@app.task(retries=1)
async def keeps_its_way(ctx: Context) -> str:
    with contextlib.suppress(StepFailed):
        await work(ctx, "step", "optional")
    found = await ctx.call(notify, f"attempt {ctx.attempt}")
    await work(ctx, "step")
    return found


async def test_calls_before_the_failure_keep_their_numbers_with_any_arguments(ff) -> None:
    result, (warning,) = await finish(ff, keeps_its_way)
    assert result == "attempt 0" and "now gets another `text`" in warning


@app.task(retries=1)
def is_mended(ctx: SyncContext) -> None:
    for text in "abc" if ctx.retry_count else "bc":
        ctx.call(notify, text)
    ctx.step("end", lambda: 1 / ctx.retry_count)


async def test_a_retry_that_moves_the_numbers_of_stored_calls_is_warned_of(ff) -> None:
    _, (warning,) = await finish(ff, is_mended)
    assert warning.startswith("'notify (2)' was called before")


@app.task(retries=3)
async def batch(ctx: Context, items: list[tuple[str, str, int, bool]], at_once: int) -> list[str | None]:
    errors, slots = [], asyncio.Semaphore(at_once)

    async def one(number: int, text: str, trouble: str, times: int, is_reported: bool) -> str | None:
        async with slots:
            try:
                await work(ctx, trouble, f"work {number}", times)
            except (StepFailed, TimeoutError, ExceptionGroup) as error:
                errors.append(error)
                if is_reported:
                    await ctx.call(notify, f"failed {number}")
                return None
            return await ctx.call(notify, text)

    if at_once == 1:
        found = [await one(number, *item) for number, item in enumerate(items)]
    else:
        found = await asyncio.gather(*(one(number, *item) for number, item in enumerate(items)))
    if errors:
        raise RetryableError("some have failed") from ExceptionGroup("items", errors)
    await ctx.sleep("rest", 1)
    return found


def draw_batch(seed: int):
    draw = random.Random(seed).choice
    items = [(draw("abcd"), draw(TROUBLES), draw([0, 0, 1, 2, 3]), draw([True, False])) for _ in range(5)]
    return items, draw([1, 1, 2, 5])


def batch_of(at_once: int, *items: tuple[str, int]):
    return [(str(number), *item, False) for number, item in enumerate(items)], at_once


BATCHES = {
    "two limits in one line": batch_of(1, ("limit", 3), ("step", 0), ("limit", 3)),
    "a limit is replayed last": batch_of(5, ("step", 2), ("limit", 3)),
    "timers get other numbers": batch_of(1, ("before a limit", 1), ("step", 0), ("before a limit", 0)),
    "a stored step is requested late": batch_of(
        2, ("limit", 0), ("step", 2), ("step", 0), ("inbox", 2), ("tries", 1)
    ),
    "a late request follows a cancel": draw_batch(244),
    "the replay outlasts a limit": draw_batch(407),
    **{str(seed): draw_batch(seed) for seed in SEEDS},
}


@pytest.mark.parametrize(("items", "at_once"), BATCHES.values(), ids=BATCHES)
async def test_a_batch_that_raises_its_failures_at_the_end_pays_once_for_each_item(
    ff, items, at_once
) -> None:
    texts = [item[0] for item in items]
    assert await finish(ff, batch, items, at_once) == (texts, [])
    reported = [f"failed {number}" for number, item in enumerate(items) if all(item[2:])]
    assert Counter(sent) == Counter(texts + reported)


@app.task(retries=1, backoff="1s")
async def calls_between_tries(ctx: Context) -> None:
    async def beside() -> None:
        await ctx.sleep("rest", 1)
        await ctx.call(notify, f"at start {next(starts)}")

    await asyncio.gather(
        ctx.using(retries=1, backoff="1m").step("work", number_in, "x1"[ctx.retry_count]), beside()
    )


async def test_a_failed_try_begins_no_detour(ff) -> None:
    """The task has not seen it, so a call beside it keeps its number, whatever its arguments are."""
    await (await ff.submit(calls_between_tries)).result()
    assert len(sent) == 1


@app.task
async def book(ctx: Context) -> None:
    await ctx.undo("book", lambda: sent.append("unbooked"))
    await ctx.step("book", lambda: None)


@app.task(retries=2, backoff="1m")
async def holds_back(ctx: Context, how: str) -> None:
    try:
        await work(ctx, "step", times=1 + (how == "twice"))
    except StepFailed:
        if how == "called":
            await ctx.call(book)
        else:
            await ctx.undo("reserve", lambda: sent.append("released"))
            await work(ctx, "step", "reserve", times=how == "twice")
        await ctx.sleep("rest", 1)
        raise
    await ctx.wait_for_signal("never")


@pytest.mark.parametrize("seconds", [30, 300], ids=["before the retry", "on another way"])
@pytest.mark.parametrize(
    ("how", "undone"), [("called", "unbooked"), ("local", "released"), ("twice", "released")]
)
async def test_a_detour_is_no_change_of_code_and_is_undone(ff, how, undone, seconds) -> None:
    run = await ff.submit(holds_back, how)
    await ff.advance(seconds=seconds)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    verdict = await asyncio.to_thread(play, history, holds_back)
    assert verdict.outcome == "goes_on", verdict.message
    await run.cancel()
    await ff.advance(minutes=5)
    assert sent == [undone]
    assert {each.execution.public_state for each in await read_members(ff.backend, run.id)} == {"completed"}
    assert not await run.log()


@app.task(retries=1, backoff="1s")
async def listens(ctx: Context, asks_again: bool) -> list[str]:
    inbox = ctx.inbox("chat")
    try:
        first = await inbox.get(timeout=60)
    except SignalTimeout as late:
        if asks_again:
            await inbox.get()
        raise RetryableError("too late") from late
    return [first.value, (await inbox.get()).value]


@pytest.mark.parametrize("asks_again", [False, True])
async def test_an_inbox_gets_its_time_again_and_each_message_once(ff, asks_again) -> None:
    run = await ff.submit(listens, asks_again)
    await ff.advance(seconds=90)
    for text in "ab":
        await run.signal("chat", text)
    assert await run.result() == ["a", "b"]


@app.task
async def notify_slowly(ctx: Context, text: str) -> str:
    await ctx.sleep("queue", 3)
    sent.append(text)
    return text


async def say_in_any_way(ctx: Context, how: str, text: str) -> None:
    label, found = "tick", None
    while how == "poll" and label == "tick":
        label, found = await ctx.first(ctx.unique_name(text), done=ctx.call(notify_slowly, text), tick=2)
    found = found or await (ctx.call(notify_slowly, text) if how == "slow" else say(ctx, how, text))
    if found != text:
        raise PermanentError(f"{text} has got {found}")


@app.task(retries=25, backoff="1s")
async def cleans_up(ctx: Context, items: list[tuple[str, str, int, str]], shape: str, raises: str) -> None:
    """An item may report its failure (r), let it pass (x), and call in a `finally` block (f)."""
    errors, slots = [], asyncio.Semaphore(9 if shape == "gather" else 2)

    async def one(number: int, how: str, trouble: str, times: int, habits: str) -> None:
        async with slots:
            try:
                await work(ctx, trouble, f"work {number}", times)
                await say_in_any_way(ctx, how, f"ok {number}")
            except (StepFailed, TimeoutError, ExceptionGroup) as error:
                errors.append(error)
                if "r" in habits:
                    await say_in_any_way(ctx, how, f"failed {number}")
                if "x" in habits:
                    raise
            finally:
                if "f" in habits and not isinstance(sys.exception(), asyncio.CancelledError):
                    await say_in_any_way(ctx, how, f"end {number}")

    branches = (one(number, *item) for number, item in enumerate(items))
    if shape == "series":
        for branch in branches:
            await branch
    elif shape == "group":
        async with asyncio.TaskGroup() as group:
            for branch in branches:
                group.create_task(branch)
    else:
        await asyncio.gather(*branches)
    if errors:
        causes = {"all": ExceptionGroup("items", errors), "first": errors[0], "last": errors[-1]}
        raise RetryableError("some have failed") from causes[raises]
    await ctx.sleep("rest", 1)


@pytest.mark.parametrize("seed", sorted({*SEEDS, 137, 199, 212, 526, 710}))
async def test_branches_that_clean_up_get_their_own_results_once(ff, seed) -> None:
    draw = random.Random(seed).choice
    hows = [draw(["call", "call", "map", "slow", "poll", "slow", "branch"]) for _ in range(2)]
    items = [
        (draw(hows), draw(TROUBLES[:-2]), draw([0, 1, 1, 2]), draw(["", "r", "f", "rf", "rx", "x"]))
        for _ in range(draw([2, 3, 4]))
    ]
    shape, raises = draw(["series", "series", "pairs", "gather", "group"]), draw(["all", "first", "last"])
    assert await finish(ff, cleans_up, items, shape, raises) == (None, [])
    assert {f"ok {number}" for number in range(len(items))} <= {*sent}
    assert len(sent) == len({*sent})


@app.task(retries=2)
async def maps_the_good_ones(ctx: Context, failures: list[int], texts: str) -> list[str]:
    works = (work(ctx, "step", f"work {number}", times) for number, times in enumerate(failures))
    errors = await asyncio.gather(*works, return_exceptions=True)
    found = await ctx.map(notify, [text for text, error in zip(texts, errors, strict=True) if not error])
    if any(errors):
        raise ExceptionGroup("items", [*filter(None, errors)])
    await ctx.sleep("rest", 1)
    return found


@pytest.mark.parametrize("texts", ["abcd", "aaba"])
@pytest.mark.parametrize("failures", [[1, 0, 0, 0], [0, 2, 1, 0], [2, 0, 2, 0], [1, 1, 1, 1]])
async def test_a_map_that_gains_items_runs_only_the_new_ones(ff, failures, texts, monkeypatch) -> None:
    monkeypatch.setattr("flowfabric.worker.replay.detours.NOTE_BYTES", 1)
    assert await finish(ff, maps_the_good_ones, failures, texts) == ([*texts], [])
    assert sorted(sent) == sorted(texts)


@app.task
async def notify_if_mended(text: str) -> str:
    sent.append(text)
    if text == "b" and sent.count("b") < 3:
        raise ConnectionError
    return text


@app.task(retries=5)
async def maps_with_failures(ctx: Context) -> list[str]:
    (error,) = await asyncio.gather(work(ctx, "step"), return_exceptions=True)
    try:
        return await ctx.map(notify_if_mended, "bc" if error else "abc")
    finally:
        if error and isinstance(sys.exception(), StepFailed):
            raise error


async def test_the_new_items_of_a_map_run_although_an_earlier_one_fails(ff) -> None:
    assert await finish(ff, maps_with_failures) == ([*"abc"], [])
    assert [sorted(sent[:2]), sent[2:]] == [[*"bc"], [*"bab"]]


@app.task(retries=2, backoff="1s")
async def two_detours(ctx: Context) -> None:
    """Each of two attempts fails in another branch, and only the first branch leaves its call out in the end."""

    async def branch(name: str, wait: str) -> None:
        try:
            await ctx.step(name, number_in, "1" if ctx.attempt > (name == "left") else "x")
        except StepFailed:
            await ctx.call(notify, name)
            await ctx.sleep(f"{name} rests", wait)
            raise
        if name == "right":
            await ctx.sleep("later", "1h")
            await ctx.call(notify, name)

    async def right() -> None:
        await ctx.sleep("second", "1s")
        await branch("right", "1s")

    await asyncio.gather(branch("left", "1m"), right())


def test_detours_of_two_branches(ff) -> None:
    ff.submit(two_detours).result()
    assert sent == ["left", "right"]


@app.task(retries=5)
async def detours_in_turn(ctx: Context, attempts: list[str]) -> None:
    """In each attempt one branch raises. The left one has called before the right one, unless it has succeeded."""

    async def branch(name: str, seconds: int, *, fails: bool) -> None:
        try:
            await ctx.step(f"{name} works", work_for, seconds, fails)
        except StepFailed:
            await ctx.call(notify, name)
            await asyncio.sleep(0 if attempts[ctx.attempt] == name else 100)  # sleeps: by virtual time
            raise

    if ctx.attempt < len(attempts):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch("left", 1, fails="left" in attempts[ctx.attempt :]))
            group.create_task(branch("right", 50 if attempts[ctx.attempt] == "right" else 500, fails=True))


async def work_for(seconds: int, fails: bool) -> None:
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    if fails:
        raise ConnectionError


@pytest.mark.parametrize("attempts", [*itertools.product(["left", "right"], repeat=3)], ids="-".join)
def test_branches_that_fail_in_turn_call_once(ff, attempts) -> None:
    ff.submit(detours_in_turn, [*attempts, "right"]).result()
    assert len(sent) == len({*sent}) and "right" in sent


@app.task(formerly="mail")
async def send(text: str) -> str:
    sent.append(text)
    return text


@app.task(retries=1)
async def is_deployed_between_attempts(ctx: Context, texts: list[str]) -> list[str]:
    try:
        await ctx.step("read", number_in, "1" if ctx.retry_count else "x")
    except StepFailed:
        await ctx.call("mail", text="sorry")
        raise
    return [await ctx.call(send, text) for text in texts]


@pytest.mark.parametrize("texts", [["a", "b", "c"], ["sorry", "b"], ["a", "sorry", "c"]], ids=" ".join)
async def test_a_renamed_task_takes_a_detours_call_only_with_its_arguments(ff: Client, texts) -> None:
    assert await (await ff.submit(is_deployed_between_attempts, texts)).result() == texts
    assert sorted(sent) == sorted({"sorry", *texts})


@app.task(retries=1)
async def numbers_beside_a_held_failure(ctx: Context, second: str) -> list[str]:
    """A branch takes a number between its failure and raising it. Another one, which knows of nothing, follows."""

    async def pay(item: str, *, fails: bool = False) -> str:
        if fails and not ctx.retry_count:
            raise ConnectionError
        return item

    async def holds() -> str:
        found = await asyncio.gather(ctx.step("first", pay, "", fails=True), return_exceptions=True)
        paying = ctx.step(ctx.unique_name("pay"), pay, "a", fails=second == "fails")
        found += await asyncio.gather(paying, return_exceptions=True)
        for error in (each for each in found if isinstance(each, Exception)):
            raise error
        return found[1]

    async def follows() -> str:
        await ctx.step("slow", asyncio.sleep, 5)
        return await ctx.step(ctx.unique_name("pay"), pay, "b")

    found = await asyncio.gather(holds(), follows(), return_exceptions=True)
    for error in (each for each in found if isinstance(each, Exception)):
        raise error
    return found


@pytest.mark.parametrize("second", ["fails", "succeeds"])
async def test_a_number_that_moves_up_has_a_warning(ff, second) -> None:
    found, lines = await finish(ff, numbers_beside_a_held_failure, second)
    assert any("got its number after" in line for line in lines) == (found != ["a", "b"])
