"""A failover may lose any range of commits under a running task, and keep the later ones.

The run still has one history. If its lease outlasts the failover, no step runs again either.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from contextlib import closing, suppress
from itertools import combinations

import pytest
from msgspec.structs import replace

from flowfabric import App, Context, PermanentError, TaskFailed, distinct
from flowfabric.contract import limits
from flowfabric.contract.errors import Misuse, Refused
from flowfabric.contract.signal import SignalDeliver
from flowfabric.testing import Lab
from flowfabric.worker import frames, write_log
from tests.backends.test_failovers import go_back

ALL = os.environ.get("FLOWFABRIC_LOST_COMMITS") == "all"
"""Else only ranges that keep the leases: the others end like a crash."""
LEASE_S = limits.LEASE_TTL_MAX_MS / 1_000 + 60

app = App("lost_writes")
done: list[str] = []
sent: list = []


async def work(name: str) -> int:
    """Return another result each time."""
    done.append(name)
    return len(done)


async def echo(value: int) -> int:
    return value


async def send(value: object) -> None:
    sent.append(value)


@app.task
async def part(name: str) -> int:
    return await work(name)


@app.task
async def chain(ctx: Context) -> None:
    first = await ctx.step("first", work, "first")
    assert await ctx.step("copy", echo, first) == first
    await ctx.step("last", work, "last")
    await ctx.sleep("pause", "1s")


@app.task(retries=1)
async def retry(ctx: Context) -> None:
    await ctx.step("pay", work, "pay")
    if not ctx.retry_count:
        raise OSError


@app.task
async def delay(ctx: Context) -> None:
    await ctx.step("pay", work, "pay")
    if not ctx.is_resumed:
        await ctx.delay("1s")


@app.task
async def approval(ctx: Context) -> None:
    draft = await ctx.step("draft", work, "draft")
    await ctx.wait_for_signal("review", about=draft, signers=distinct(1))


@app.task
async def four_eyes(ctx: Context) -> None:
    verdict = await ctx.wait_for_signal("review", signers=distinct(1, not_submitter=True))
    assert verdict.sources == ("anna",)


@app.task
async def callback(ctx: Context) -> None:
    place = await ctx.callback("answer", timeout="300d")
    await ctx.step("request", send, place.token)
    await asyncio.sleep(0.01)  # sleeps: by virtual time, which a token names
    await place.wait()


@app.task
async def undo(ctx: Context) -> None:
    await ctx.undo("pay", send, await ctx.step("pay", work, "pay"))
    raise PermanentError("refused")


@app.task
async def booking(ctx: Context) -> None:
    await ctx.undo("pay", send, await ctx.step("pay", work, "pay"))


@app.task
async def called_undo(ctx: Context) -> None:
    await ctx.call(booking)
    raise PermanentError("refused")


@app.task
async def submit(ctx: Context) -> None:
    await ctx.submit(part, "mail")


@app.task
async def fails_once(ctx: Context) -> None:
    if not ctx.attempt:
        raise OSError


@app.task(retries=1)
async def retried_call(ctx: Context) -> None:
    await ctx.call(fails_once)


@app.task
async def branches(ctx: Context) -> None:
    await asyncio.gather(ctx.call(part, "a"), ctx.step("b", work, "b"), ctx.sleep("c", "1s"))


@app.task
async def anew(ctx: Context, life: int = 0) -> None:
    await ctx.step("pay", work, f"life {life}")
    if not life:
        await ctx.begin_anew(life=1)


@app.task
async def chat(ctx: Context, heard: tuple[str, ...] = ()) -> tuple[str, ...]:
    await ctx.step("greet", asyncio.sleep, 2)  # sleeps: by virtual time, while a message comes
    while (text := (await ctx.inbox("chat").get()).value) != "bye":
        heard += (await ctx.step(text, asyncio.sleep, 2, text),)  # sleeps: likewise
        sent.append(text)
        if text == "anew":
            await ctx.begin_anew(heard=heard)
    return heard


@app.task(stream="durable")
async def speaks(ctx: Context) -> None:
    for number in range(4):
        await ctx.stream(number)


class Failover:
    """Loses the commits with these numbers, counted from 0."""

    def __init__(self, writer, lost: range) -> None:
        self.commits, self.keeps_leases = 0, True
        self._writer, self._lost, self._write = writer, lost, writer.write
        self.events: dict[int, int] = {}
        """How many events of leases and signals there were before each commit."""
        self._before, self._one_at_a_time = None, asyncio.Lock()
        writer.write = self.write

    def _count_events(self) -> int:
        return self._writer._connection.execute("SELECT count(*) FROM event").fetchone()[0]

    async def write(self, *args, **options):
        async with self._one_at_a_time:
            connection = self._writer._connection
            if self._lost and self.commits == self._lost.start and self._before is None:
                self._before = connection.serialize()
            if self._lost and self.commits == self._lost.stop:
                self._lost, events = range(0), self._count_events()
                go_back(self._writer, self._before)
                self.keeps_leases = events == self._count_events()
            if self.commits not in self.events:
                self.events[self.commits] = self._count_events()
            changes = connection.total_changes
            try:
                return await self._write(*args, **options)
            finally:
                self.commits += connection.total_changes != changes


async def answer(ff: Lab, task, run) -> None:
    """Do the part of people and services. The submitter tries to approve, too."""
    for name in ("sam", "anna") if task in (approval, four_eyes) else ():
        with suppress(Refused, Misuse):
            await run.approve(by=name)
    for token in sent if task is callback else ():
        with suppress(Refused):
            await ff.backend.signal.deliver(SignalDeliver(waitpoint_token=token))


def play(task, lost: range) -> tuple[Failover, str]:
    """Return the failover, and the run's end."""
    done.clear()
    sent.clear()
    found = []

    async def scene() -> None:
        await ff.advance(seconds=0)
        create = ff.backend.execution.create
        ff.backend.execution.create = lambda command: create(replace(command, creator="sam"))
        run = await ff.client.submit(task)
        failover = Failover(ff.backend.writer, lost)
        for seconds in (5, 5, LEASE_S, 5):
            await ff.advance(seconds=5 if failover.keeps_leases else seconds)
            await answer(ff, task, run)
        assert not (await ff.backend.maintenance.fsck()).findings
        found.extend((failover, (await run.state()).value))

    with closing(Lab(app, is_awaited=True)) as ff:
        ff.run_test(scene())
    return tuple(found)


def ranges(events: dict[int, int]) -> list[range]:
    found = [
        range(first, stop) for first, stop in combinations(events, 2) if ALL or events[first] == events[stop]
    ]
    assert found
    return found


def check_each_loss(task, *, may_repeat: bool) -> None:
    undisturbed, end = play(task, range(0))
    whole = Counter(done)
    assert end == ("failed" if task in (undo, called_undo) else "completed")
    for lost in ranges(undisturbed.events):
        failover, found = play(task, lost)
        assert (found, {*done}) == (end, {*whole}), lost
        assert Counter(done) == whole or may_repeat or not failover.keeps_leases, lost
        assert end != "failed" or len(done) in sent, f"the payment is not undone without {lost}"


@pytest.mark.parametrize(
    "task",
    [
        chain,
        retry,
        delay,
        approval,
        four_eyes,
        callback,
        undo,
        called_undo,
        submit,
        retried_call,
        branches,
        anew,
    ],
    ids=lambda task: task.name,
)
def test_lost_writes_are_made_again(task, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "0123456789abcdef" * 4)
    check_each_loss(task, may_repeat=False)


@pytest.mark.parametrize("task", [chain, undo], ids=lambda task: task.name)
def test_a_run_is_handed_back_if_they_are_not_kept(task, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_log, "KEPT_BYTES_MAX", 0)
    check_each_loss(task, may_repeat=True)


@pytest.mark.parametrize(("first", "pause_s"), [("hello", 10), ("anew", 2), ("anew", 10)])
def test_a_lost_message_does_not_take_the_place_of_the_next(first: str, pause_s: int) -> None:
    async def scene(ff: Lab, count: int) -> None:
        run = await ff.client.submit(chat)
        await ff.advance(seconds=1)
        failover = Failover(ff.backend.writer, range(count))
        await run.signal("chat", first)
        await ff.advance(seconds=pause_s)
        is_kept = failover.commits >= count
        await run.signal("chat", "next")
        await ff.advance(seconds=10)
        await ff.advance(seconds=0 if failover.keeps_leases else LEASE_S)
        assert "next" in sent or not is_kept, count
        await run.signal("chat", "bye")
        await ff.advance(seconds=10)
        assert max(Counter(await run.result(timeout=0)).values(), default=1) == 1

    for count in range(1, 6):
        sent.clear()
        with closing(Lab(app, is_awaited=True)) as ff:
            ff.run_test(scene(ff, count))


@pytest.mark.parametrize("lost", [range(1, 2), range(1, 4), range(3, 4)])
async def test_lost_frames_are_written_again(ff: Lab, lost: range) -> None:
    await ff.advance(seconds=0)
    run = await ff.client.submit(speaks)
    Failover(ff.backend.writer, lost)
    await ff.advance(seconds=1)
    await run.result(timeout=0)
    assert [frame.value async for frame in run.stream()] == [0, 1, 2, 3]


async def test_a_stream_that_cannot_be_made_whole_fails(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "SENT_BYTES_MAX", 400)
    with pytest.raises(TaskFailed, match="FrameSequenceGap"):
        await test_lost_frames_are_written_again(ff, range(1, 4))


@pytest.fixture
def flowfabric_app() -> App:
    return app
