"""Following a run with many called tasks, through reruns, and for long. Time is virtual."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from flowfabric import App, Context, PermanentError
from flowfabric.client import family
from flowfabric.worker.members import read_members

app = App("family")
starts: Counter[str] = Counter()


@pytest.fixture
def flowfabric_app() -> App:
    starts.clear()
    return app


async def write(ctx: Context, text: str) -> None:
    ctx.log.info(text)
    await ctx.stream(text)


@app.task
async def part(ctx: Context, number: int) -> None:
    await ctx.sleep("before", 5)
    await write(ctx, f"part {number}")
    await ctx.sleep("after", 3_600)


@app.task
async def wide(ctx: Context, count: int) -> None:
    await ctx.map(part, range(count))


@app.task
async def flaky(ctx: Context) -> None:
    starts["flaky"] += 1
    await write(ctx, f"start {starts['flaky']}")
    await asyncio.sleep(3)  # sleeps: by virtual time
    if starts["flaky"] == 1:
        raise PermanentError("not yet")


@app.task
async def quick(ctx: Context, depth: int) -> None:
    if depth:
        await ctx.call(quick, depth=depth - 1)


@app.task
async def patient(ctx: Context) -> None:
    await ctx.map(quick, [1] * 20)
    await ctx.sleep("rest", 3_600)


class Reader:
    def __init__(self, run, source: str) -> None:
        self.texts: list[str] = []
        self.task = asyncio.create_task(self._read(run, source))

    async def _read(self, run, source: str) -> None:
        async for each in run.log() if source == "log" else run.stream(called=True):
            self.texts.append(each.text if source == "log" else each.value)


@pytest.fixture(params=["stream", "log"])
def source(request) -> str:
    return request.param


async def test_more_tasks_than_streams_get_their_turns(ff, source) -> None:
    count = 2 * family.LIVE_MAX + 3
    run = await ff.submit(wide, count=count)
    reader = Reader(ff.client.run(run.id), source)
    await ff.advance(seconds=4 * family.TURN_S)
    reader.task.cancel()
    assert sorted(reader.texts) == sorted(f"part {number}" for number in range(count))


@pytest.mark.parametrize("failed_before", [False, True])
async def test_the_rerun_of_a_member_is_followed(ff, source, failed_before) -> None:
    flow = app.workflow("both")
    parts = [flow.add(flaky), flow.add(part, number=0)]
    run = await ff.client.submit(flow.outcomes(parts))
    await ff.advance(seconds=10 * failed_before)
    reader = Reader(run, source)
    await ff.advance(seconds=10)
    (member,) = [each for each in await read_members(ff.backend, run.id) if each.name == "flaky"]
    await ff.client.run(member.execution.execution_id).rerun()
    await ff.advance(seconds=10)
    reader.task.cancel()
    assert reader.texts == ["start 1", "part 0", "start 2"]


async def test_a_rerun_right_after_the_end_is_followed(ff, source, monkeypatch) -> None:
    run = await ff.client.submit(flaky)
    read_state = ff.backend.execution.read_state

    async def rerun_first(command):
        starts["looks"] += 1
        if (await read_state(command)).public_state.value == "failed":
            await asyncio.sleep(2)  # sleeps: by virtual time, until the stream has ended
            await run.rerun()
        return await read_state(command)

    monkeypatch.setattr(ff.backend.execution, "read_state", rerun_first)
    reader = Reader(ff.client.run(run.id), source)
    await ff.advance(seconds=20)
    await reader.task
    assert reader.texts == ["start 1", "start 2"]
    assert starts["looks"] < 20


async def test_finished_calls_are_not_listed_again_and_again(ff, source, monkeypatch) -> None:
    run = await ff.submit(patient)
    reader = Reader(ff.client.run(run.id), source)
    await ff.advance(seconds=5)
    list_members = ff.backend.flow.list_members

    async def counted(command):
        starts["lists"] += 1
        return await list_members(command)

    monkeypatch.setattr(ff.backend.flow, "list_members", counted)
    await ff.advance(seconds=10)
    reader.task.cancel()
    assert 0 < starts["lists"] <= 10 / family.LOOK_EVERY_S


@app.task
async def timed(ctx: Context, seconds: int) -> None:
    await ctx.sleep("before", seconds)
    await ctx.stream(seconds)


@app.task
async def staggered(ctx: Context) -> None:
    await asyncio.gather(ctx.call(timed, 10), ctx.call(part, 0), ctx.map(timed, [1, 2, 11]))


@pytest.mark.parametrize("begins_after_s", [9, 20])
async def test_each_cursor_goes_on_with_the_rest(ff, monkeypatch, begins_after_s: int) -> None:
    """A listing takes time: a run that it shows as live may end before one that it shows as ended."""
    monkeypatch.setattr(family, "SEVERAL", 1)
    run, list_members = ff.client.run((await ff.submit(staggered)).id), ff.backend.flow.list_members

    async def slowly(command):
        page = await list_members(command)
        await ff.advance(seconds=3)
        return page

    async def read(start=None):
        return [frame async for frame in run.stream(start=start, called=True, follow=False)]

    await ff.advance(seconds=begins_after_s)
    with monkeypatch.context() as patch:
        patch.setattr(ff.backend.flow, "list_members", slowly)
        frames = await read()
    values = [frame.value for frame in frames]
    assert values == [1, 2, "part 0", 10, 11]
    for at, frame in enumerate(frames):
        assert [each.value for each in await read(frame.cursor)] == values[at + 1 :]
