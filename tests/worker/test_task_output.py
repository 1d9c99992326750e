"""What handlers log and print is kept with their attempt."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import App, Context, SyncContext
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.limits import LOG_LINE_BYTES_MAX
from flowfabric.contract.suspension import SuspensionResume
from flowfabric.testing import Lab
from flowfabric.worker import Worker, task_output
from tests.worker.rig import Rig

app = App("said")


@app.task
async def talks(ctx: Context) -> None:
    ctx.log.info("one", count=1)
    print("two\nthree")
    ctx.log.bind(user="ä").warning("four")


@app.task
def talks_in_thread(ctx: SyncContext) -> None:
    print("from a thread")
    ctx.log.error("five %s", 5)
    try:
        {}["id"]
    except KeyError:
        ctx.log.exception("100%")
    raise ValueError("six")


@app.task(process=True)
async def talks_apart(ctx: Context) -> None:
    ctx.log.info("seven")


async def test_lines(rig: Rig, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Lines by ctx.log and by print are there once the run has ended, and are printed as ever."""
    task_output.keep_prints()
    monkeypatch.setattr("sys.stdout", task_output.sys.stdout)
    async with Worker(rig.stores, app):
        texts: list[list[str]] = []
        for task in (talks, talks_in_thread, talks_apart):
            run = await rig.submit(task)
            await rig.result(run)
            page = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=run, attempt_index=0))
            texts.append([f"{line.level} {line.text}" for line in page.lines])
    assert texts == [
        ["info one count=1", "print two", "print three", "warning four user='ä'"],
        ["print from a thread", "error five 5", "error 100% error=\"KeyError: 'id'\""],
        ["info seven"],
    ]
    assert "two\nthree\nfrom a thread" in capsys.readouterr().out


@app.task
async def prints_tokens(count: int) -> None:
    for _ in range(count):
        print("x", end="")


@pytest.mark.parametrize("count", [3, 3 * LOG_LINE_BYTES_MAX])
async def test_a_last_line_without_its_end(rig: Rig, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """It is stored when the task ends, and cut like any other."""
    monkeypatch.setattr("sys.stdout", task_output.sys.stdout)
    task_output.keep_prints()
    async with Worker(rig.stores, app):
        await rig.result(run := await rig.submit(prints_tokens, count=count))
    page = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=run, attempt_index=0))
    assert [line.text for line in page.lines] == ["x" * min(count, LOG_LINE_BYTES_MAX)]


@app.task
async def waits(ctx: Context) -> None:
    ctx.log.info("top")
    ctx.log.info("start", token=ctx.fencing_token)
    for name in "ab":
        await ctx.step(f"step {name}", ctx.log.info, "in a step")
        ctx.log.info("next")
        await ctx.sleep(name, "200ms")
    ctx.log.info("top")


@app.task
def waits_in_thread(ctx: SyncContext) -> None:
    ctx.log.info("top")
    ctx.log.info("start", token=ctx.fencing_token)
    for name in "ab":
        ctx.step(f"step {name}", ctx.log.info, "in a step")
        ctx.log.info("next")
        ctx.sleep(name, "200ms")
    ctx.log.info("top")


@app.task
async def rounds(ctx: Context, left: int = 2) -> None:
    ctx.log.info("round")
    await ctx.sleep("pause", "1m")
    if left:
        await ctx.begin_anew(left=left - 1)


@app.task
async def beside(ctx: Context) -> None:
    async def talk() -> None:
        await ctx.progress(1)
        ctx.log.info("line")

    await asyncio.gather(ctx.wait_for_signal("go"), talk())
    ctx.log.info("line")


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def test_each_round_has_its_lines(ff: Lab) -> None:
    """After `begin_anew` the same line is a new one."""
    run = await ff.submit(rounds)
    await run.result()
    page = await ff.backend.attempt.read_log(AttemptReadLog(execution_id=run.id, attempt_index=0))
    assert [line.text for line in page.lines] == 3 * ["round"]


async def test_a_wait_that_stays_open_repeats_no_line_of_another_branch(ff: Lab) -> None:
    run = await ff.submit(beside)
    await ff.advance(minutes=1)
    await ff.backend.suspension.resume(SuspensionResume(execution_id=run.id))
    await ff.advance(minutes=1)
    await run.signal("go")
    await run.result()
    page = await ff.backend.attempt.read_log(AttemptReadLog(execution_id=run.id, attempt_index=0))
    assert [line.text for line in page.lines] == 2 * ["line"]


@pytest.mark.parametrize("task", [waits, waits_in_thread], ids=lambda task: task.name)
async def test_lines_are_not_repeated_after_a_wait(rig: Rig, task: Any) -> None:
    """The log reads as if the task had run through once. A line that differs at each start stays."""
    async with Worker(rig.stores, app):
        run = await rig.submit(task)
        await rig.result(run)
    page = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=run, attempt_index=0))
    texts = [line.text for line in page.lines]
    assert [text for text in texts if "token" not in text] == ["top", *2 * ["in a step", "next"], "top"]
    assert [text for text in texts if "token" in text][:2] == ["start token=1", "start token=2"]
