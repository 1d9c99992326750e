"""Steps inside of a step. Once the outer one is stored nothing requests them, which is no change of the code."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from flowfabric import App, Context, PermanentError, StepFailed, SyncContext, TaskFailed
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play

app = App("nested")
happened: list[str] = []


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


async def both(ctx: Context) -> None:
    async def outer() -> None:
        await ctx.step("inner", happened.append, "inner")

    await ctx.step("outer", outer)


@app.task(retries=1, backoff="1h")
async def on_the_loop(ctx: Context) -> None:
    await both(ctx)
    if not ctx.attempt and len(happened) == 1:
        raise ConnectionError
    await ctx.step("next", happened.append, "next")


@app.task(retries=1, backoff="1h")
def in_a_thread(ctx: SyncContext) -> None:
    ctx.step("outer", lambda: ctx.step("inner", happened.append, "inner"))
    if not ctx.attempt and len(happened) == 1:
        raise ConnectionError
    ctx.step("next", happened.append, "next")


@pytest.mark.parametrize("task", [on_the_loop, in_a_thread])
async def test_check_finds_no_renaming(ff: Lab, task) -> None:
    run = await ff.submit(task)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    happened.append("deployed")
    assert (await asyncio.to_thread(play, history, task)).message == "does 'next'"


@app.task
async def book(ctx: Context) -> None:
    await ctx.undo("book", happened.append, "cancel")


@app.task
async def travel(ctx: Context) -> None:
    await both(ctx)
    await ctx.call(book)
    raise PermanentError("no visa")


async def test_the_undoing_finds_no_change(ff: Lab) -> None:
    run = await ff.submit(travel)
    with pytest.raises(TaskFailed):
        await run.result()
    assert happened == ["inner", "cancel"]
    assert (await ff.client.run(run.id).describe()).undoing.public_state is PublicState.COMPLETED


def fail_twice() -> int:
    happened.append("try")
    if len(happened) < 3:
        raise ConnectionError
    return len(happened)


@app.task
async def tries_on_the_loop(ctx: Context) -> int:
    return await ctx.step("outer", lambda: ctx.using(retries=2, backoff="1m").step("inner", fail_twice))


@app.task
def tries_in_a_thread(ctx: SyncContext) -> int:
    return ctx.step("outer", lambda: ctx.using(retries=2, backoff="1ms").step("inner", fail_twice))


@pytest.mark.parametrize(("task", "pauses_ms"), [(tries_on_the_loop, 120_000), (tries_in_a_thread, 0)])
async def test_an_inner_step_is_tried_again(ff: Lab, task, pauses_ms) -> None:
    began_ms = ff.clock.now_ms()
    run = await ff.submit(task)
    assert await run.result() == 3
    assert ff.clock.now_ms() - began_ms >= pauses_ms


@app.task
async def beside(ctx: Context, is_sleep: bool) -> list[str]:
    async def short() -> None:
        await (
            ctx.sleep("sleep", "1m")
            if is_sleep
            else ctx.using(retries=2, backoff="1m").step("try", fail_twice)
        )
        ended.append("short")

    async def long() -> None:
        await ctx.step("long", asyncio.sleep, 3_600)
        ended.append("long")

    ended: list[str] = []
    await asyncio.gather(long(), short())
    await ctx.sleep("start again", "1s")
    return ended


@pytest.mark.parametrize("is_sleep", [True, False])
async def test_a_pause_ends_beside_a_long_step(ff: Lab, is_sleep) -> None:
    assert await (await ff.submit(beside, is_sleep)).result() == ["short", "long"]


async def note(name: str, seconds: int = 0, failures: int = 0) -> str:
    happened.append(name)
    await asyncio.sleep(seconds)  # sleeps: by virtual time
    if happened.count(name) <= failures:
        raise ConnectionError
    return name


@app.task
async def numbered(ctx: Context) -> list[str]:
    found = [
        await ctx.step("outer", lambda: ctx.step(ctx.unique_name("turn"), note, "inside")),
        await ctx.step(ctx.unique_name("turn"), note, "outside"),
    ]
    await ctx.sleep("start again", "1s")
    return found


async def test_a_name_taken_inside_shifts_no_later_one(ff: Lab) -> None:
    assert await (await ff.submit(numbered)).result() == happened == ["inside", "outside"]


@app.task
async def echo(word: str) -> str:
    return word


@app.task
async def submits_inside(ctx: Context) -> str:
    async def outer() -> None:
        await ctx.submit(echo, "submitted")

    await ctx.step("outer", outer)
    return await ctx.call(echo, "called")


async def test_a_submit_inside_shifts_no_later_call(ff: Lab) -> None:
    assert await (await ff.submit(submits_inside)).result() == "called"


@app.task(retries=1, backoff="1s")
async def upgraded(ctx: Context) -> None:
    if ctx.attempt == 0:  # stores the step as earlier releases did inside of the outer one
        await ctx.step("turn", note, "inside")
        raise ConnectionError
    await ctx.step("outer", lambda: ctx.step(ctx.unique_name("turn"), note, "inside"))


async def test_an_inner_step_of_an_earlier_release_is_found(ff: Lab) -> None:
    await (await ff.submit(upgraded)).result()
    assert happened == ["inside"]


@app.task
async def numbered_beside(ctx: Context) -> list[str]:
    async def beside() -> str:
        return await ctx.step(ctx.unique_name("turn"), note, "beside")

    async def outer() -> str:
        return await ctx.step(ctx.unique_name("turn"), note, "inside")

    await ctx.step("deed", note, "deed")
    await ctx.undo("deed", note, "undone")
    branch = asyncio.create_task(beside())
    if ctx.attempt == 0:
        await branch
        raise PermanentError("not yet")
    return [await ctx.step("outer", outer), await branch]


async def test_an_inner_step_takes_no_number_that_a_branch_has_yet_to_request(ff: Lab) -> None:
    run = ff.client.run((await ff.submit(numbered_beside)).id)
    await ff.advance(minutes=2)
    await run.rerun()
    await ff.advance(minutes=2)
    assert await run.result() == ["inside", "beside"]


@app.task
async def outer_tries(ctx: Context, backoff: str, how: str) -> list[str]:
    async def outer() -> list[str]:
        paid = ctx.step(ctx.unique_name("pay"), note, "pay", 5)
        if how == "late":
            return [await paid, await ctx.step("mail", note, "mail", 0 if "mail" in happened else 600)]
        mailed = ctx.step("mail", note, "mail", 0, 1)
        return await asyncio.gather(paid, mailed) if how == "at once" else [await paid, await mailed]

    return await ctx.using(retries=1, backoff=backoff, timeout="1m").step("outer", outer)


@pytest.mark.parametrize("how", ["in turn", "at once", "late"])
@pytest.mark.parametrize("backoff", ["0s", "1s", "1h"])
async def test_the_next_try_repeats_only_the_inner_step_that_failed(ff: Lab, backoff, how) -> None:
    assert await (await ff.submit(outer_tries, backoff, how)).result() == ["pay", "mail"]
    assert happened == ["pay", "mail", "mail"]


async def give_back(booking: str) -> None:
    happened.append(f"back {booking}")


@app.task
async def books_in_tries(ctx: Context, backoff: str) -> None:
    async def book() -> None:
        happened.append("book")
        await ctx.undo("book", give_back, "key")
        await ctx.undo("book", give_back, str(happened.count("book")))
        raise ConnectionError

    await ctx.using(retries=1, backoff=backoff).step("book", book)


@pytest.mark.parametrize("backoff", ["0s", "1h"])
async def test_the_registrations_of_each_try_are_undone_once(ff: Lab, backoff) -> None:
    with pytest.raises(TaskFailed):
        await (await ff.submit(books_in_tries, backoff)).result()
    assert happened == ["book", "book", "back 2", "back 1", "back key"]


@app.task
async def books_inside(ctx: Context) -> None:
    async def outer() -> None:
        await ctx.step("ask", note, "ask")
        await ctx.undo("book", give_back, await ctx.step("book", note, "book"))

    await ctx.step("outermost", lambda: ctx.step("outer", outer))
    if "back book" not in happened:
        raise PermanentError("no visa")


@app.task
async def books_then_begins_anew(ctx: Context, has_booked: bool = False) -> None:
    async def trip() -> None:
        await ctx.step("ask", happened.append, "ask")
        await ctx.step("book", happened.append, "book")
        await ctx.undo("book", give_back, "book")

    if not has_booked:
        await ctx.step("trip", trip)
        await ctx.begin_anew(has_booked=True)
    if "back book" not in happened:
        raise PermanentError("no visa")


@pytest.mark.parametrize("task", [books_inside, books_then_begins_anew])
async def test_a_rerun_repeats_an_undone_inner_step(ff: Lab, task) -> None:
    run = await ff.submit(task)
    with pytest.raises(TaskFailed):
        await run.result()
    await ff.client.run(run.id).rerun()
    await run.result()
    assert happened == ["ask", "book", "back book", "book"]


@app.task
async def writes_inside(ctx: Context) -> None:
    async def draft() -> None:
        happened.append(await ctx.step_key("ask"))
        await ctx.using(retries=1, backoff=1).step("ask", fail_once)

    async def fail_once() -> None:
        happened.append("ask")
        if happened.count("ask") == 1:
            raise ConnectionError

    async def write() -> None:
        await ctx.step("draft", draft)
        await ctx.step("slow", asyncio.sleep, 10)
        await ctx.step("polish", happened.append, "polish")

    await ctx.step("before", happened.append, "before")
    beside = asyncio.create_task(ctx.step("beside", happened.append, "beside"))
    await ctx.step("write", write)
    await beside


@pytest.mark.parametrize(
    ("step", "again"), [("write", ["ask", "polish"]), ("draft", ["ask", "polish"]), ("polish", ["polish"])]
)
async def test_a_rerun_from_a_step_repeats_the_steps_inside_of_it(ff: Lab, step, again) -> None:
    """Their keys are new. A step that ended beside them is kept."""
    run = await ff.submit(writes_inside)
    await run.result()
    before = len(happened)
    await ff.client.run(run.id).rerun(from_step=step)
    await run.result()
    keys = [each for each in happened if "-" in each]
    assert [each for each in happened[before:] if each not in keys] == again
    assert len(set(keys)) == len(keys)


async def release() -> None:
    """Undo a step."""


@app.task
async def registers_inside(ctx: Context, is_local: bool) -> None:
    await ctx.step("outer", lambda: ctx.undo("inner", (lambda: None) if is_local else release))


@pytest.mark.parametrize("is_local", [True, False])
async def test_an_undoing_that_will_be_lost_is_warned_of(ff: Lab, caplog, is_local) -> None:
    await (await ff.submit(registers_inside, is_local)).result()
    assert ("cannot be undone once step 'outer' has ended" in caplog.text) is is_local


@pytest.fixture
def unnoted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Store inner steps as earlier versions did."""

    async def note_nothing(*_: object) -> None: ...

    monkeypatch.setattr("flowfabric.worker.step_calls.note_inside", note_nothing)


def journey(way: str, short: str = "short"):
    @App("nested").task(name="journey")
    async def task(ctx: Context) -> None:
        async def outer() -> None:
            await ctx.step("inner", asyncio.sleep, 1)
            await asyncio.sleep(1)  # sleeps: by virtual time
            if way == "failed":
                raise ConnectionError

        with suppress(StepFailed, TimeoutError):
            async with asyncio.timeout(1.5 if way == "given up" else 9):
                await asyncio.gather(ctx.step("outer", outer), ctx.step(short, asyncio.sleep, 1))
        await ctx.call(book)
        await ctx.sleep("pause", "1h")
        await ctx.step("last", asyncio.sleep, 1)

    return task


@app.task
async def older(ctx: Context, way: str) -> None:
    await journey(way).function(ctx)


@pytest.mark.usefixtures("unnoted")
@pytest.mark.parametrize("way", ["done", "failed", "given up"])
async def test_inner_steps_of_an_earlier_version_are_no_change(ff: Lab, way: str) -> None:
    """A renamed step with the same times is one."""
    run = await ff.submit(older, way)
    await ff.advance(minutes=1)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms() + 3_600_000)
    history = replace(history, input=Payload(b"{}"))
    assert (await asyncio.to_thread(play, history, journey(way))).message == "does 'last'"
    assert (await asyncio.to_thread(play, history, journey(way, "renamed"))).outcome == "fails"
    await run.cancel()
    await ff.advance(minutes=1)
    assert happened == ["cancel"]
    assert (await ff.client.run(run.id).describe()).undoing.public_state is PublicState.COMPLETED


@app.task
async def tries_beside_a_failure(ctx: Context, backoff: float, failures: int) -> None:
    """The outer step fails first. The branch of that try is still in its pause when the next one has paid."""

    async def pay() -> None:
        await note("try to pay", 0.5, 1)
        happened.append("paid")

    async def outer() -> None:
        paying = ctx.using(retries=2, backoff=backoff).step("pay", pay)
        await asyncio.gather(note("outer", 0.25, failures), paying)

    busy = ctx.step("busy", asyncio.sleep, 60)
    await asyncio.gather(busy, ctx.using(retries=9, backoff=1).step("outer", outer))


@pytest.mark.parametrize("failures", [1, 2, 4])
@pytest.mark.parametrize("backoff", [0.1, 1.5, 3])
async def test_a_branch_of_a_failed_try_makes_no_inner_step_run_again(ff: Lab, backoff, failures) -> None:
    await (await ff.submit(tries_beside_a_failure, backoff, failures)).result()
    assert happened.count("paid") == 1


@app.task(retries=1)
async def asks_in_rounds(ctx: Context, how: str) -> list[list[str]]:
    """The second name in "ask" is the first one in "ask (2)"."""

    async def pay(text: str) -> str:
        happened.append(text)
        return text

    async def ask(turn: int) -> list[str]:
        found = [await ctx.step(ctx.unique_name("pay"), pay, f"{turn}.{each}") for each in range(3)]
        if how == "retry" and turn and not ctx.attempt:
            raise ConnectionError
        return found

    async def one(turn: int) -> list[str]:
        if how == "wait":
            await ctx.sleep(f"nap {turn}", 1)
        return await ctx.step(ctx.unique_name("ask"), ask, turn)

    if how == "together":
        return await asyncio.gather(*map(one, range(3)))
    return [await one(turn) for turn in range(3)]


@pytest.mark.parametrize("how", ["in turn", "wait", "retry", "together"])
async def test_numbered_names_in_numbered_steps_are_apart(ff: Lab, how: str, caplog) -> None:
    expected = [[f"{turn}.{each}" for each in range(3)] for turn in range(3)]
    assert await (await ff.submit(asks_in_rounds, how)).result() == expected
    assert len(happened) == 9 and not any("does not run" in line for line in caplog.messages)


@app.task(retries=2)
async def cleans_up(ctx: Context, failing: list[str]) -> None:
    for name in ("first", "second"):
        try:
            await ctx.step(name, int, "x" if failing[ctx.attempt :][:1] == [name] else "1")
        except StepFailed:
            await ctx.step(ctx.unique_name("alert"), happened.append, name)
            raise


@pytest.mark.parametrize("then", ["first", "second"])
async def test_the_numbered_cleanup_of_another_failure_is_warned_of(ff: Lab, then: str, caplog) -> None:
    await (await ff.submit(cleans_up, ["first", then])).result()
    assert any("'alert' got its number after" in line for line in caplog.messages) == (then == "second")


@app.task(retries=1)
async def tries_branches(ctx: Context, how: str) -> list[list[str]]:
    async def branch(name: str, seconds: int) -> list[str]:
        return [
            await ctx.step(ctx.unique_name("ask"), asyncio.sleep, seconds, f"{name}{n}") for n in range(3)
        ]

    async def outer() -> list[list[str]]:
        found = await asyncio.gather(branch("a", 5), branch("b", 1))
        happened.append("try")
        if len(happened) == 1:
            raise ConnectionError
        return found

    async def with_tries() -> list[list[str]]:
        return await ctx.using(retries=1, backoff=5).step("outer", outer)

    match how:
        case "attempt":
            return await ctx.step("outer", outer)
        case "in a step":
            return await ctx.step("around", with_tries)
        case "beside a step":
            return (await asyncio.gather(with_tries(), ctx.step("long", asyncio.sleep, 100)))[0]
    return await with_tries()


@pytest.mark.parametrize("how", ["attempt", "after a pause", "in a step", "beside a step"])
async def test_the_next_try_gets_inner_results_in_their_order(ff: Lab, how: str) -> None:
    """The last two need no new start of the task."""
    assert await (await ff.submit(tries_branches, how)).result() == [["a0", "a1", "a2"], ["b0", "b1", "b2"]]


@app.task(on_changed_steps="ask")
async def chooses_inside(ctx: Context) -> None:
    async def choose() -> None:
        await ctx.first(
            "offer", fast=ctx.step("fast", asyncio.sleep, 1), slow=ctx.step("slow", asyncio.sleep, 9)
        )

    flaky = ctx.using(retries=1, backoff="1m").step("flaky", int, "1" if ctx.is_resumed else "x")
    await asyncio.gather(ctx.step("choose", choose), flaky)
    await ctx.step("new", int)


async def test_a_choice_inside_of_a_step_is_not_missed(ff: Lab, caplog) -> None:
    await (await ff.submit(chooses_inside)).result()
    assert not caplog.messages
