"""Waits and calls end in time while a step keeps their task running, and share few reads for that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import anyio
import pytest

from flowfabric import App, Context, SignalTimeout, SyncContext, distinct
from flowfabric.contract.errors import Corrupt
from flowfabric.rules import signal as signal_rules
from flowfabric.worker.signal_reads import SignalReads

app = App("waits")
KINDS = ["signal", "approval", "callback", "inbox", "call", "map"]
LIMITS = ["timeout", "wait_for", "scope", "wait", "first"]
LONG_S = 600
seen: list[object] = []


@pytest.fixture
def flowfabric_app() -> App:
    seen.clear()
    return app


@pytest.fixture
def reads(monkeypatch) -> list[float]:
    """The times at which handlers read their signals."""
    times, read = [], SignalReads.read

    async def count(signals: SignalReads, **how):
        times.append(asyncio.get_running_loop().time())
        return await read(signals, **how)

    monkeypatch.setattr(SignalReads, "read", count)
    return times


@pytest.fixture
def unpacked(monkeypatch) -> list[bytes]:
    """The payloads of signals that the store reads."""
    found, unpack = [], signal_rules.unpack_payload
    monkeypatch.setattr(signal_rules, "unpack_payload", lambda data: found.append(data) or unpack(data))
    return found


@app.task
async def takes(ctx: Context, seconds: float) -> None:
    await ctx.sleep("work", seconds)


async def wait(ctx: Context, kind: str, seconds: float = 0, timeout: float | None = None) -> None:
    """A call ends after `seconds`; the test answers the others."""
    match kind:
        case "signal":
            await ctx.wait_for_signal("answer", timeout=timeout)
        case "approval":
            await ctx.wait_for_signal("answer", signers=distinct(1), timeout=timeout)
        case "callback":
            await (await ctx.callback("answer", timeout=timeout)).wait()
        case "inbox":
            await ctx.inbox("answer").get(timeout=timeout)
        case "call":
            await ctx.call(takes, seconds)
        case _:
            await ctx.map(takes, [seconds, 0])


async def answer(ff, run, kind: str, after_s: float) -> None:
    await ff.advance(seconds=after_s)
    if kind == "approval":
        await run.approve("answer", by="anna")
    elif kind not in ("call", "map"):
        await run.signal("answer", 1)


async def is_in_time(ctx: Context, limit: str, waiting: Awaitable[None], seconds: float) -> bool:
    try:
        match limit:
            case "timeout":
                async with asyncio.timeout(seconds):
                    await waiting
            case "wait_for":
                await asyncio.wait_for(waiting, seconds)
            case "scope":
                with anyio.fail_after(seconds):
                    await waiting
            case "wait":
                return (await asyncio.wait([asyncio.ensure_future(waiting)], timeout=seconds))[0] != set()
            case _:
                return (await ctx.first("race", answer=waiting, late=seconds))[0] == "answer"
    except TimeoutError:
        return False
    return True


@app.task
async def limits(ctx: Context, kind: str, limit: str, after_s: float) -> None:
    busy = asyncio.ensure_future(ctx.step("busy", asyncio.sleep, LONG_S))
    seen.append(await is_in_time(ctx, limit, wait(ctx, kind, after_s), 30))
    await busy
    await ctx.sleep("again", 1)


@pytest.mark.parametrize("after_s", [1, 29.8, 30.2])
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("kind", KINDS)
async def test_an_answer_beside_a_step_counts_for_a_time_limit(ff, kind, limit, after_s) -> None:
    run = await ff.client.submit(limits, kind, limit, after_s)
    await answer(ff, run, kind, after_s)
    await ff.advance(hours=1)
    assert seen == [after_s < 30] * 2


@app.task
async def stops_a_step(ctx: Context, kind: str, after_s: float, timeout: float | None = None) -> float:
    began, busy = asyncio.get_running_loop().time(), ctx.step("busy", asyncio.sleep, LONG_S)
    tasks = [asyncio.ensure_future(each) for each in (wait(ctx, kind, after_s, timeout), busy)]
    (first,), (other,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    other.cancel()
    assert isinstance(first.exception(), SignalTimeout) == (timeout is not None)
    return asyncio.get_running_loop().time() - began


@pytest.mark.parametrize("after_s", [0.2, 100])
@pytest.mark.parametrize("kind", KINDS)
async def test_an_answer_wins_a_race_with_a_step(ff, kind, after_s) -> None:
    run = await ff.client.submit(stops_a_step, kind, after_s)
    await answer(ff, run, kind, after_s)
    await ff.advance(seconds=3)
    assert after_s <= await run.result() <= after_s + min(after_s, 2) + 0.1


@pytest.mark.parametrize("kind", KINDS[:4])
async def test_a_wait_beside_a_step_times_out_on_time(ff, kind) -> None:
    run = await ff.submit(stops_a_step, kind, 0, 7)
    assert await run.result() == pytest.approx(7, abs=0.01)


@app.task
async def calls_many(ctx: Context, count: int) -> None:
    async def branch(number: int) -> None:
        await ctx.call(takes.using(name=f"call {number}"), 100)
        seen.append(asyncio.get_running_loop().time())

    await asyncio.gather(ctx.step("busy", asyncio.sleep, LONG_S), *map(branch, range(count)))


@pytest.mark.parametrize("count", [1, 200])
async def test_waits_share_their_reads(ff, reads, count) -> None:
    await (await ff.submit(calls_many, count)).result()
    assert len(seen) == count and max(seen) - reads[0] < 103
    assert 50 < len(reads) < 60
    assert reads[1] - reads[0] == pytest.approx(max(0.05, count / 1_000))


@app.task
async def chats(ctx: Context, count: int) -> None:
    inbox = ctx.inbox("answer")
    for _ in range(count):
        await inbox.get()
    seen.append((await ctx.first("race", stop=inbox.get(), busy=ctx.step("busy", asyncio.sleep, LONG_S)))[0])


async def test_polling_reads_no_payloads(ff, unpacked) -> None:
    """Else each poll costs as much as the whole conversation."""
    run = await ff.client.submit(chats, 20)
    for number in range(20):
        await run.signal("answer", number)
    await ff.advance(seconds=1)
    unpacked.clear()
    await ff.advance(seconds=100)
    assert (seen, unpacked) == ([], [])
    await answer(ff, run, "inbox", 0)
    await ff.advance(seconds=3)
    assert seen == ["stop"] and unpacked


@app.task
async def listens(ctx: Context, timeout: float | None) -> None:
    inbox = ctx.inbox("answer")
    while True:
        await inbox.get(timeout=timeout)


@pytest.mark.parametrize("timeout", [None, 3_600])
async def test_a_start_reads_each_message_once(ff, unpacked, timeout) -> None:
    run = await ff.submit(listens, timeout)
    for number in range(1, 4):
        unpacked.clear()
        await run.signal("answer", number)
        await ff.advance(seconds=1)
        assert len(unpacked) == number


@app.task
async def only_waits(ctx: Context, kind: str) -> None:
    await asyncio.gather(wait(ctx, kind, 100), ctx.sleep("rest", 200))


@app.task
async def sleeps(ctx: Context, _: str) -> None:
    await asyncio.gather(ctx.step("busy", asyncio.sleep, LONG_S), ctx.sleep("rest", 200))


@pytest.mark.parametrize(("task", "kind"), [(only_waits, "signal"), (only_waits, "call"), (sleeps, "call")])
async def test_a_suspended_task_and_a_sleep_read_no_signals(ff, reads, task, kind) -> None:
    run = await ff.submit(task, kind)
    await answer(ff, run, kind, 100)
    await run.result()
    assert reads == []


@app.task
async def may_give_up(ctx: Context) -> str:
    busy = ctx.step("busy", asyncio.sleep, 5)
    return (await ctx.first("race", answer=wait(ctx, "signal"), busy=busy))[0]


async def test_an_unreadable_answer_does_not_lose_a_race(ff, monkeypatch) -> None:
    async def refuse(_: SignalReads, **how) -> None:
        raise Corrupt("a signal cannot be read")

    monkeypatch.setattr(SignalReads, "read", refuse)
    run = await ff.submit(may_give_up)
    with pytest.raises(Exception, match="a signal cannot be read"):
        await run.result()


@app.task
def stops_a_thread(ctx: SyncContext) -> bool:
    has_begun, may_end = Event(), Event()

    def work() -> bool:
        has_begun.set()
        return may_end.wait(20)

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(ctx.step, "busy", work)
        has_begun.wait(20)
        with suppress(SignalTimeout):
            ctx.wait_for_signal("answer", timeout="10ms")
        may_end.set()
        return working.result()


async def test_the_wait_of_a_plain_function_ends_beside_the_step_of_a_thread(ff) -> None:
    assert await (await ff.submit(stops_a_thread)).result()


@app.task
async def waits_for_many(ctx: Context, kind: str, count: int) -> None:
    async def branch(number: int) -> None:
        if kind == "call":
            await ctx.call(takes, 10 + 10 * bool(number))
        elif kind == "inbox":
            await ctx.inbox(f"answer {number}").get(timeout=10 + 10 * bool(number))
        else:
            await (await ctx.callback(f"answer {number}", timeout=10 + 10 * bool(number))).wait()

    await asyncio.gather(*map(branch, range(count)), return_exceptions=True)


@pytest.mark.parametrize("kind", ["call", "callback", "inbox"])
async def test_branches_that_wait_again_share_their_reads(ff, reads, kind: str) -> None:
    """Each read has all signals of the run. One for each branch would block the worker."""
    run = await ff.submit(waits_for_many, kind, 100)
    await ff.advance(minutes=1)
    await run.result()
    assert 0 < len(reads) < 30
