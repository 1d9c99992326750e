"""Names that the engine uses itself, when a program happens to choose them."""

from __future__ import annotations

import contextlib

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, TaskFailed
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


LIKE_TRIES = [
    ["one", "two"],
    ["acme: pause billing", "acme: pause mail"],
    ["acme", "acme: try the card"],
    ["draft: try 1", "draft: try 2"],
    ["draft", "draft: try 2"],
]


def take_back(name: str) -> None:
    done.append(f"undo {name}")


@app.task
async def in_turn(ctx: Context, names: list[str], is_flaky: bool) -> None:
    """Only the second step can be undone, and its first try may fail."""
    await ctx.step(names[0], done.append, "first")

    def second() -> str:
        if is_flaky and done[-1] != "flaky":
            done.append("flaky")
            raise ConnectionError
        done.append("second")
        return str(done.count("second"))

    await ctx.undo(names[1], take_back, await ctx.using(retries=1).step(names[1], second))
    raise PermanentError("no")


@pytest.mark.parametrize("is_flaky", [False, True])
@pytest.mark.parametrize("names", LIKE_TRIES, ids=str)
async def test_a_rerun_repeats_only_the_undone_step(ff, names, is_flaky) -> None:
    run = await ff.submit(in_turn, names=names, is_flaky=is_flaky)
    await ff.advance(minutes=5)
    await ff.client.run(run.id).rerun()
    await ff.advance(minutes=5)
    assert [each for each in done if each != "flaky"] == ["first", "second", "undo 1", "second", "undo 2"]


@app.task
async def nested(ctx: Context, names: list[str]) -> list[str]:
    async def agent(text: str) -> str:
        return await ctx.step(ctx.unique_name("ask"), str, text)

    first = await ctx.step(names[0], agent, "first")
    await ctx.sleep("think", 60)
    return [first, await ctx.step(names[1], agent, "second")]


@pytest.mark.parametrize("names", LIKE_TRIES, ids=str)
async def test_steps_do_not_share_their_inner_ones(ff, names, caplog) -> None:
    assert await (await ff.submit(nested, names=names)).result() == ["first", "second"]
    assert caplog.messages == []


@app.task(retries=1)
async def writes(ctx: Context, names: list[str]) -> None:
    for name in names:
        await ctx.step(name, ctx.stream, name)
    if not ctx.retry_count:
        raise ConnectionError
    await ctx.stream("end")


@pytest.mark.parametrize("names", [*LIKE_TRIES, ["acme: try " + "x" * 400]], ids=lambda names: names[0][:20])
async def test_the_output_of_each_step_is_kept(ff, names) -> None:
    run = await ff.submit(writes, names=names)
    await run.result()
    read = ff.client.run(run.id)
    *_, last = [frame async for frame in read.stream()]
    assert [frame.value for frame in await read.kept_frames(last)] == names


@app.task
async def single(ctx: Context, name: str) -> None:
    await ctx.step("order", int)
    await ctx.step(name, int)


OURS = [
    "begun anew",
    "time passed: 3",
    "frames written: 2",
    "to undo: it",
    "order: given up",
    "order: inside",
]


@pytest.mark.parametrize("name", [*OURS, "photo: inside", "time: passed"])
async def test_a_step_that_is_named_like_a_note_gets_a_warning(ff, name, caplog) -> None:
    await (await ff.submit(single, name=name)).result()
    assert ["the engine's own entries" in line for line in caplog.messages] == [True] * (name in OURS)


@app.task
async def mail() -> None: ...


async def send(ctx: Context, place: str, how: str, depth: int) -> None:
    async def outer() -> None:
        await send(ctx, place, how, depth - 1)

    if depth:
        await ctx.step(f"{place} {depth}", outer)
    elif how == "step":
        await ctx.step("mail", int)
    elif how == "first":
        await ctx.first("mail", only=ctx.step(f"{place} mail", int))
    else:
        await ctx.submit(mail)


@app.task
async def sends_twice(ctx: Context, how: str, depths: tuple[int, int], is_moved: bool) -> None:
    if not (is_moved and ctx.is_resumed):
        await send(ctx, "first", how, depths[0])
    await ctx.sleep("nap", 1)
    await send(ctx, "second", how, depths[1])


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("depths", [(1, 0), (1, 1), (2, 0)])
@pytest.mark.parametrize("how", ["step", "submit", "first"])
async def test_a_name_from_inside_of_a_finished_step(ff, caplog, how, depths, is_moved) -> None:
    """The later start does not enter the finished step, so the name seems to be used once."""
    await (await ff.submit(sends_twice, how, depths, is_moved)).result()
    assert any("mail' does not run: step 'first 1'" in line for line in caplog.messages) != is_moved


@app.task
async def uses_it_again(ctx: Context, how: str) -> None:
    await send(ctx, "first", "step", 1)
    await ctx.sleep("nap", 1)
    if how == "sleep":
        await ctx.sleep("mail", 1)
    else:
        await ctx.call(mail.using(name="mail"))


@pytest.mark.parametrize("how", ["sleep", "call"])
async def test_also_for_sleeps_and_calls(ff, caplog, how) -> None:
    with contextlib.suppress(TaskFailed):  # the result may not fit
        await (await ff.submit(uses_it_again, how)).result()
    assert any("'mail' does not run" in line for line in caplog.messages)


@app.task
async def numbers_after_a_failure(ctx: Context, text: str) -> list[str]:
    async def outer() -> None:
        with contextlib.suppress(StepFailed):
            await ctx.step("mail", int, text)
        raise ConnectionError

    with contextlib.suppress(StepFailed):
        await ctx.step("outer", outer)
    name = ctx.unique_name("mail")
    first = await ctx.step("name", str, name)
    await ctx.sleep("nap", 1)
    return [first, name]


@pytest.mark.parametrize("text", ["1", "no number"])
async def test_no_number_is_that_of_an_inner_step_of_a_failed_one(ff, text) -> None:
    assert await (await ff.submit(numbers_after_a_failure, text)).result() == ["mail (2)"] * 2
