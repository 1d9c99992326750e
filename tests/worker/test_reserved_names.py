"""Names that the engine uses itself, when a program happens to choose them."""

from __future__ import annotations

import pytest

from flowfabric import App, Context, TaskFailed
from flowfabric.worker import numbered_calls

app = App("names")
done: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    done.clear()
    return app


@app.task
async def undo(ctx: Context) -> None:
    await ctx.undo("restore", done.append, "undone")
    await ctx.step("restore", done.append, "done")
    await ctx.sleep("settle", 10)


@app.task
async def caller(ctx: Context, how: str) -> None:
    workflow = app.workflow("undo")
    workflow.add(undo)
    match how:
        case "submit":
            await ctx.submit(undo)
        case _:
            await ctx.call({"call": undo, "named": undo.using(name="undo"), "workflow": workflow}[how])
    await ctx.sleep("think", 60)
    raise ValueError("no")


HOWS = ["call", "named", "workflow", "submit"]


@pytest.mark.parametrize("how", HOWS[:3])
async def test_a_called_task_may_be_named_undo(ff, how) -> None:
    with pytest.raises(TaskFailed):
        await (await ff.submit(caller, how=how)).result()
    await ff.advance(minutes=1)
    assert done == ["done", "undone"]


@pytest.mark.parametrize("seconds", [5, 30])
@pytest.mark.parametrize("how", HOWS)
async def test_a_run_keeps_a_call_that_has_that_name(ff, how, seconds, monkeypatch) -> None:
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(numbered_calls, "usable", tuple)
        run = await ff.submit(caller, how=how)
        await ff.advance(seconds=seconds)
    with pytest.raises(TaskFailed):
        await run.result()
    assert done.count("done") == 1


@app.task
async def named(ctx: Context, how: str) -> None:
    match how:
        case "wait":
            await ctx.wait_for_signal("deploy HEAD~1", about="main")
        case "inbox":
            await ctx.inbox("deploy HEAD~1").get()
        case "step":
            await ctx.step("file \udcff", done.append, "done")


@pytest.mark.parametrize("how", ["wait", "inbox"])
async def test_a_wait_that_is_named_like_a_call_gets_a_warning(ff, how, caplog) -> None:
    await ff.submit(named, how=how)
    assert ["takes no signal by its name" in line for line in caplog.messages] == [True]


async def test_a_name_that_is_no_unicode_is_refused(ff) -> None:
    with pytest.raises(TaskFailed, match="name is not valid Unicode"):
        await (await ff.submit(named, how="step")).result()
