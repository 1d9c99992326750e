"""A step or call that a time limit has cut off, and that the task begins again under the same name."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

from flowfabric import App, Context, StepFailed, TaskFailed, distinct
from flowfabric.contract.step import StepDone
from flowfabric.worker import calls
from flowfabric.worker.steps import steps_of

LIMIT_S = 0.0625
app = App("again")
ran: Counter[str] = Counter()
may_end = threading.Event()


@pytest.fixture
def flowfabric_app() -> App:
    ran.clear()
    may_end.clear()
    return app


async def succeeds() -> int:
    await asyncio.sleep(LIMIT_S)  # sleeps: by virtual time
    ran["pay"] += 1
    return ran["pay"]


@app.task(retries=1, backoff="1s")
async def fails_beside_a_write(ctx: Context) -> int:
    has_paid = asyncio.Event()

    async def pay() -> int:
        has_paid.set()
        ran["pay"] += 1
        return ran["pay"]

    branch = asyncio.create_task(ctx.step("pay", pay))
    if ctx.retry_count:
        return await branch
    await has_paid.wait()
    branch.cancel()
    raise ConnectionError


async def fails() -> int:
    await succeeds()
    raise ConnectionError


def blocks() -> int:
    ran["pay"] += 1
    may_end.wait()
    return ran["pay"]


@app.task
async def pay(ctx: Context, how: str) -> list[Any]:
    function = {"succeeds": succeeds, "fails": fails, "blocks": blocks}[how]
    seen: list[Any] = []
    try:
        async with asyncio.timeout(LIMIT_S):
            await ctx.step("pay", function)
    except TimeoutError:
        seen.append("late")
    may_end.set()
    try:
        seen.append(await ctx.step("pay", function))
    except StepFailed:
        seen.append("failed")
    ran[str(seen)] += 1
    await ctx.sleep("once more from the top", 100)
    return seen


@pytest.mark.parametrize(("how", "end"), [("succeeds", 1), ("fails", "failed"), ("blocks", 1)])
async def test_the_second_try_gets_the_stored_end_of_the_first(ff, caplog, how: str, end: object) -> None:
    """The limit expires just as the step ends, or while a thread works on. Each start sees the same."""
    run = await ff.submit(pay, how)
    assert await run.result() == ["late", end]
    assert ran == {"pay": 1, str(["late", end]): 2}
    assert not caplog.records


async def flaky() -> int:
    ran["tries"] += 1
    await asyncio.sleep(10)  # sleeps: by virtual time
    if ran["tries"] == 1:
        raise ConnectionError
    return 42


@app.task
async def tries_again(ctx: Context, limit_s: float) -> None:
    busy = asyncio.create_task(ctx.step("meanwhile", asyncio.sleep, 60))
    tries = ctx.using(retries=1, backoff="10s")
    try:
        async with asyncio.timeout(limit_s):
            seen = ["in time", await tries.step("pay", flaky)]
    except TimeoutError:
        seen = ["late", await tries.step("pay", flaky)]
    await busy
    ran[str(seen)] += 1
    await ctx.sleep("once more from the top", 100)


@pytest.mark.parametrize("limit_s", [5, 15])
async def test_the_tries_of_a_step_go_on(ff, limit_s: float) -> None:
    """The limit cuts off the first try, or the pause after it."""
    await (await ff.submit(tries_again, limit_s)).result()
    assert ran == {"tries": 2, "['late', 42]": 2}


@app.task
async def asks_again(ctx: Context) -> None:
    signers = distinct(1, people=["anna"], tell=lambda person, _: ran.update([person]))
    busy = asyncio.create_task(ctx.step("meanwhile", asyncio.sleep, 20))
    with suppress(TimeoutError):
        async with asyncio.timeout(10):
            await ctx.wait_for_signal("review", signers=signers)
    await asyncio.gather(ctx.wait_for_signal("review", signers=signers), busy)


async def test_an_approval_sends_its_links_once(ff, monkeypatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    monkeypatch.setenv("FF_PUBLIC_URL", "https://flowfabric.example.com")
    run = await ff.submit(asks_again)
    await ff.advance(minutes=1)
    await run.approve("review", by="anna")
    await run.result()
    assert ran == {"anna": 1}


@app.task
async def think(ctx: Context) -> str:
    await ctx.sleep("thinking", 100)
    return "42"


@app.task
async def impatient(ctx: Context) -> None:
    busy = asyncio.create_task(ctx.step("meanwhile", asyncio.sleep, 20))
    try:
        async with asyncio.timeout(10):
            seen = ["in time", await ctx.call(think)]
    except TimeoutError:
        await ctx.sleep("a start while the call goes on", 20)
        seen = ["late", await ctx.call(think)]
    await busy
    ran[str(seen)] += 1
    await ctx.sleep("once more from the top", 100)


async def test_a_step_that_is_cancelled_after_its_end_is_stored_before_the_failure(ff, monkeypatch) -> None:
    """Its write is still under way when the task fails, and the next attempt must not pay again."""
    store = ff.backend.step.store

    async def store_slowly(command: Any) -> Any:
        await asyncio.sleep(LIMIT_S)  # sleeps: by virtual time
        return await store(command)

    monkeypatch.setattr(ff.backend.step, "store", store_slowly)
    assert await (await ff.submit(fails_beside_a_write)).result() == 1


async def test_a_late_call_stays_late(ff) -> None:
    """Its result is stored by then, for the second request."""
    await (await ff.submit(impatient)).result()
    assert ran == {"['late', '42']": 2}


@app.task(retries=3)
async def apologise(ctx: Context, fails_in: int) -> None:
    if ctx.attempt < fails_in:
        raise ConnectionError
    try:
        await ctx.step("pay", fails if ctx.attempt == fails_in else succeeds)
    except StepFailed:
        await ctx.step("say sorry", lambda: None)
        raise


@pytest.mark.parametrize("policy", ["run", "ask"])
@pytest.mark.parametrize("fails_in", [0, 1])
async def test_a_step_after_a_failure_is_no_former_name(
    ff, caplog, monkeypatch, policy: str, fails_in: int
) -> None:
    """The next attempt has no reason to come to it."""
    monkeypatch.setenv("FLOWFABRIC_ON_CHANGED_STEPS", policy)
    await (await ff.submit(apologise, fails_in)).result()
    assert "say sorry" not in caplog.text


@app.task(retries=1)
async def cleans_up(ctx: Context) -> None:
    try:
        if not ctx.attempt:
            raise ConnectionError
        await ctx.step("pay", succeeds)
        await ctx.sleep("later", 100)
    finally:
        await ctx.step("clean up", lambda: None)


async def test_a_cleanup_after_an_error_outside_of_steps_is_no_former_name(ff, caplog) -> None:
    await (await ff.submit(cleans_up)).result()
    assert "formerly" not in caplog.text


@app.task(retries=2)
async def renames(ctx: Context) -> None:
    if ctx.attempt == 0:
        await ctx.using(retries=1).step("prepare", fails)
    await ctx.step("pay" if ctx.attempt == 2 else "charge", succeeds)
    if ctx.attempt == 1:
        raise ConnectionError


async def test_the_failure_of_an_earlier_attempt_hides_no_former_name(ff, caplog) -> None:
    await (await ff.submit(renames)).result()
    assert 'formerly="charge"' in caplog.text


@app.task
async def stores_twice(ctx: Context) -> None:
    journal = steps_of(ctx._run).journal
    for name in ("one", "two", "one"):
        await journal.store([StepDone(name=name)])


async def test_a_name_that_may_be_stored_goes_without_the_number_of_steps(ff) -> None:
    """With the number of steps, Valkey and Postgres would write the entry again without reading it."""
    store, numbers = ff.backend.step.store, []

    async def note(command: Any) -> Any:
        numbers.append(command.after)
        return await store(command)

    ff.backend.step.store = note
    await (await ff.submit(stores_twice)).result()
    assert numbers == [None, 1, None]


@app.task
async def pauses_and_fails(ctx: Context) -> None:
    async def fail() -> None:
        raise ConnectionError

    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.delay(5))
        group.create_task(fail())


async def test_a_pause_beside_a_failure_is_no_crash(ff) -> None:
    with pytest.raises(TaskFailed) as failed:
        await (await ff.submit(pauses_and_fails)).result()
    assert failed.value.category == "handler_error"
    assert "Paused" not in failed.value.message


class Several(ExceptionGroup):
    """A program's own kind of group."""


@app.task
async def fails_severally() -> None:
    raise Several("two of them", [ConnectionError(), ValueError()])


async def test_a_group_without_a_pause_keeps_its_type(ff) -> None:
    with pytest.raises(TaskFailed, match="Several"):
        await (await ff.submit(fails_severally)).result()


@app.task(retries=1, backoff="1s")
async def loses_its_limit(ctx: Context) -> str:
    if ran["deployed"]:
        return await ctx.step("slow", asyncio.sleep, 5, "slow")
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await ctx.step("slow", asyncio.sleep, 5)
    await ctx.sleep("meanwhile", "1h")
    return "late"


async def test_a_former_time_limit_fails_one_attempt_only(ff) -> None:
    run = await ff.submit(loses_its_limit)
    await ff.advance(minutes=1)
    ran["deployed"] += 1
    assert await run.result() == "slow"


@app.task
async def fails_at_first(item: int) -> int:
    ran[f"item {item}"] += 1
    if item and ran[f"item {item}"] == 1:
        raise ConnectionError
    return item


@app.task(retries=1, backoff="1s")
async def maps(ctx: Context) -> list[bool]:
    found = await ctx.map(fails_at_first, [0, 1], return_exceptions=True)
    await ctx.step("goes on", succeeds)
    if ctx.attempt == 0:
        raise ConnectionError
    return [isinstance(each, StepFailed) for each in found]


@pytest.mark.parametrize("room", [0, 1_000])
async def test_outcomes_are_final_also_if_they_are_not_stored(ff, monkeypatch, room) -> None:
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", room)
    assert await (await ff.submit(maps)).result() == [False, True]


@app.task
async def slow_when_rerun(ctx: Context) -> int:
    ran["called"] += 1
    await asyncio.sleep(60 * (ran["called"] - 1))  # sleeps: by virtual time
    return ran["called"]


@app.task
async def reads_again(ctx: Context) -> int:
    ran["starts"] += 1
    assert ran["starts"] < 10
    found = await ctx.call(slow_when_rerun)
    await ctx.sleep("meanwhile", "10s")
    return found


async def test_a_caller_waits_for_a_call_that_is_rerun(ff, monkeypatch) -> None:
    """The signal of its former end does not wake the caller again and again."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    run = await ff.submit(reads_again)
    (called,) = [each async for each in ff.client.list(task="slow_when_rerun")]
    await ff.client.run(called.execution_id).rerun()
    assert (await run.result(), ran["starts"]) == (2, 4)


async def test_a_call_is_rerun_in_the_moment_of_its_callers_claim(ff, monkeypatch) -> None:
    """The former end may be one that a failover has lost, so the caller pauses. Its own wait must not hold that up."""
    find = calls._find_or_call

    async def rerun_and_find(*arguments):
        if ran["called"] == 1:
            (called,) = [each async for each in ff.client.list(task="slow_when_rerun")]
            await ff.client.run(called.execution_id).rerun()
        return await find(*arguments)

    monkeypatch.setattr(calls, "_find_or_call", rerun_and_find)
    run = await ff.submit(reads_again)
    await ff.advance(seconds=10)
    assert await run.state == "suspended"
    assert await run.result() == 2
