"""What handlers get of their calls when they run again."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, TaskFailed
from flowfabric.backends.composed import calling
from flowfabric.client.facade import Client
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.states import PublicState
from flowfabric.worker import Worker, calls
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play
from tests.worker.rig import Rig, until

app = App("again")
ran: Counter[str] = Counter()
broken: set[str] = set()


@pytest.fixture(autouse=True)
def clean() -> None:
    ran.clear()
    broken.clear()


@app.task
async def convert(ctx: Context, name: str) -> str:
    ran[name] += 1
    if name in broken:
        raise PermanentError("the file is damaged")
    return f"{name} {ran[name]}"


async def release(name: str) -> None:
    ran[f"release {name}"] += 1


@app.task
async def night(ctx: Context) -> list[str]:
    first = await ctx.call(convert, "first")
    booked = await ctx.call(convert.using(name="book"), "booked")
    await ctx.undo("book", release, booked)
    return [first, booked, *await ctx.map(convert, ["a", "b", "c"])]


async def test_a_replay_runs_what_failed_and_what_was_undone(rig: Rig) -> None:
    """Nothing else is paid again."""
    broken.add("b")
    async with Worker(rig.stores, app):
        run = Client(rig.stores).run(await rig.submit(night))
        with pytest.raises(TaskFailed, match="damaged"):
            await run.result(timeout="20s")
        await rig.undoer(run.id, PublicState.COMPLETED)
        broken.clear()
        await run.replay()
        assert await run.result(timeout="20s") == ["first 1", "booked 2", "a 1", "b 2", "c 1"]
    assert ran == {"first": 1, "booked": 2, "release booked 1": 1, "a": 1, "b": 2, "c": 1}


@app.task
async def going_on(ctx: Context, left: int, heard: str = "") -> str:
    heard += await ctx.call(convert, str(left)) + ";"
    if left:
        await ctx.begin_anew(left=left - 1, heard=heard)
    return heard


async def test_a_run_that_begins_anew_calls_anew(rig: Rig) -> None:
    """Its calls have the same names each time, and other arguments."""
    async with Worker(rig.stores, app):
        ended = await rig.run(going_on, left=2)
    assert ended.result.data == b'"2 1;1 1;0 1;"'


@app.task
async def at_once(ctx: Context) -> int:
    ran["starts"] += 1
    return len(await asyncio.gather(*(ctx.call(convert, str(number)) for number in range(12))))


async def test_gathered_calls_start_the_handler_once(rig: Rig) -> None:
    """It would get nothing of them before all have ended."""
    async with Worker(rig.stores, app):
        ended = await rig.run(at_once)
    assert ended.result.data == b"12"
    assert ran["starts"] == 2


@app.task
async def held_up(ctx: Context) -> None:
    await ctx.wait_for_signal("go")


@app.task
async def in_branches(ctx: Context, how: str) -> None:
    """Act on a quick call while two others wait for the test."""

    async def act_on(call: Awaitable[object]) -> None:
        await call
        await ctx.step("act", ran.update, ["acts"])

    quick = asyncio.create_task(ctx.call(convert, "quick"))
    slow = [asyncio.create_task(ctx.call(held_up)) for _ in range(2)]
    if how == "wait":
        await act_on(asyncio.wait([quick, *slow], return_when=asyncio.FIRST_COMPLETED))
    else:
        await asyncio.gather(act_on(quick if how == "branch" else asyncio.gather(quick)), *slow)


@pytest.mark.parametrize("how", ["wait", "branch", "gather in a branch"])
async def test_a_call_that_a_branch_acts_on_starts_the_handler(rig: Rig, how: str) -> None:
    """Only calls directly under the handler's own `gather` wait for each other."""
    async with Worker(rig.stores, app):
        await rig.submit(in_branches, how=how)
        await until(lambda: ran["acts"] == 1)


@app.task
async def fetch(ctx: Context, until: int, source: str = "") -> str:
    if source in broken:
        raise PermanentError("no such source")
    return f"until {until}"


@app.task(retries=1, backoff=0.001, retry_on=["permanent_error"])
async def report(ctx: Context, source: str, mapped: bool = False) -> object:
    ran["starts"] += 1
    if mapped:
        return await ctx.map(fetch, [1, ran["starts"]])
    return await ctx.call(fetch, ran["starts"], source=source)


async def test_changed_arguments_are_named(rig: Rig) -> None:
    """The result that is there is not lost; what has failed runs again with the new ones."""
    broken.add("bad")
    async with Worker(rig.stores, app):
        for mapped, result, named in (
            (False, b'"until 1"', b"now gets another `until`: "),
            (True, b'["until 1","until 3"]', b"now gets another `until` in fetch[1]: "),
        ):
            run = await rig.submit(report, source="", mapped=mapped)
            assert (await rig.result(run)).result.data == result
            page = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=run, attempt_index=0))
            (line,) = page.lines
            assert named.decode() in line.text
        run = await rig.submit(report, source="bad")
        assert (await rig.result(run)).category == "permanent_error"
        broken.clear()
        await Client(rig.stores).run(run).replay()
        starts = ran["starts"]
        assert (await rig.result(run)).result.data == b'"until %d"' % (starts + 1)


@app.task
async def think(ctx: Context, model: str) -> str:
    await ctx.step("count", ran.update, [model])
    await ctx.sleep("thinking", {"small": 1}.get(model, 100))
    return model


@app.task
async def fall_back(ctx: Context, way: str, cut: str, models: list[str]) -> list[str]:
    """Call one model after the other; give each of them up after ten seconds, except the last."""

    async def ask(model: str) -> str:
        match way:
            case "map":
                return (await ctx.map(think, [model]))[0]
            case "race":
                return await ctx.race([think], model)
            case "workflow":
                return await ctx.call(app.workflow("asking").add(think, model))
            case _:
                return await ctx.call(think, model)

    for number, model in enumerate(models[:-1]):
        if cut == "first":
            await ctx.first(f"in time {number}", answer=ask(model), late=10)
        else:  # a step keeps the task from being suspended meanwhile
            asking = asyncio.ensure_future(ask(model))
            await ctx.step(f"pause {number}", asyncio.sleep, 10)
            asking.cancel()
            await asyncio.wait((asking,))
    answers = [await ask(models[-1]), await ask("small")]
    await ctx.sleep("once more from the top", 1_000)
    return answers


@pytest.fixture
def flowfabric_app() -> App:
    return app


@pytest.mark.parametrize("way", ["call", "map", "race", "workflow"])
@pytest.mark.parametrize("cut", ["first", "cancel"])
@pytest.mark.parametrize(
    "models", ["big small", "big big", "big huge small", "big huge big", "big huge huge"]
)
async def test_a_call_after_one_that_was_cut_off(ff, way: str, cut: str, models: str) -> None:
    """Other arguments get their own result, and the same ones wait for the same run."""
    names = models.split()
    run = await ff.submit(fall_back, way, cut, names)
    assert await run.result() == [names[-1], "small"]
    assert ran == Counter({*names}) + Counter(["small"])


@app.task
async def ask_in_rounds(ctx: Context, rounds: list[list[str]]) -> list[list[str]]:
    """Call several models at once, and give those up that take longer than a step beside them."""
    answers = []
    for number, models in enumerate(rounds[:-1]):
        calls = [asyncio.ensure_future(ctx.call(think, model)) for model in models]
        await ctx.step(f"pause {number}", asyncio.sleep, 10)
        answers.append([each.result() for each in calls if not each.cancel()])
        await asyncio.wait(calls)
    answers.append(await asyncio.gather(*(ctx.call(think, model) for model in rounds[-1])))
    await ctx.sleep("once more from the top", 1_000)
    return answers


@pytest.mark.parametrize("seed", [*range(10), 77])
async def test_cut_off_calls_are_taken_up_in_any_order(ff, seed: int) -> None:
    """Each call gets its own result. Equal calls at once may cost a further run; no others do."""
    chance = random.Random(seed)
    rounds = [chance.choices("abcd", k=chance.randint(1, 4)) for _ in range(chance.randint(2, 4))]
    run = await ff.submit(ask_in_rounds, rounds)
    assert (await run.result())[-1] == rounds[-1]
    repeated = {model for models in rounds for model in models if models.count(model) > 1}
    assert {model for model, runs in ran.items() if runs > 1} == repeated


@app.task
async def ask_after_another(ctx: Context) -> list[str]:
    await ctx.first("in time", answer=ctx.call(think, "big"), late=10)
    answers = [await ctx.call(think, model) for model in ("small", "big", "big")]
    await ctx.sleep("once more from the top", 1_000)
    return answers


async def test_a_cut_off_call_is_taken_up_once_after_another(ff) -> None:
    run = await ff.submit(ask_after_another)
    assert await run.result() == ["small", "big", "big"]
    assert ran == {"small": 1, "big": 2}


@app.task
async def ask_at_once_after(ctx: Context, rounds: int, models: list[str]) -> list[str]:
    """Cancel a call while it is being sent, and make the next ones so many rounds of the event loop later."""
    asking = asyncio.ensure_future(ctx.call(think, "big"))
    await ctx.step("pause", asyncio.sleep, 10)
    asking.cancel()
    for _ in range(rounds):
        await asyncio.sleep(0)
    answers = [await ctx.call(think, model) for model in models]
    await ctx.sleep("once more from the top", 1_000)
    return answers


@pytest.mark.parametrize("rounds", [0, 1, 5])
@pytest.mark.parametrize("models", ["small huge", "big small", "small small big"])
async def test_a_slow_cancel_changes_no_number(ff, monkeypatch, rounds: int, models: str) -> None:
    """At later starts the cancel meets no request, and arrives sooner."""
    send = calls._call

    async def hang_once(*args, **kwargs):
        monkeypatch.setattr(calls, "_call", send)
        await asyncio.gather(asyncio.Event().wait())

    monkeypatch.setattr(calls, "_call", hang_once)
    run = await ff.submit(ask_at_once_after, rounds, models.split())
    assert await run.result() == models.split()
    assert ran == Counter(models.split())


@app.task
async def publish(ctx: Context) -> list[str]:
    found = [await ctx.call(convert, "one"), *await ctx.map(convert, ["a", "b"])]
    await ctx.step("send", release, "mail")
    return [*found, await ctx.call(convert, "last")]


async def test_a_rerun_from_a_step_keeps_large_calls_before_it(rig: Rig, monkeypatch) -> None:
    """Their results are not among the steps."""
    monkeypatch.setattr("flowfabric.worker.calls.KEPT_BYTES_MAX", 0)
    async with Worker(rig.stores, app):
        run = Client(rig.stores).run(await rig.submit(publish))
        await run.result(timeout="20s")
        await run.rerun(from_step="send")
        assert await run.result(timeout="20s") == ["one 1", "a 1", "b 1", "last 2"]


@app.task
async def uses_a_large_result(ctx: Context) -> list[str]:
    async def branch() -> str:
        try:
            found = await ctx.call(convert, "a")
        except StepFailed:
            found = "failed"
        await ctx.step("use", release, "a")
        return found

    found, _ = await asyncio.gather(branch(), ctx.wait_for_signal("first"))
    await ctx.wait_for_signal("second")
    return [found]


@pytest.mark.parametrize("then", ["a 1", "a 2", "failed"])
@pytest.mark.parametrize("room", [0, calls.KEPT_BYTES_MAX])
async def test_another_end_of_a_call_that_is_read_again_is_reported(
    rig: Rig, monkeypatch, then: str, room: int
) -> None:
    """It keeps the turn of the first one, so no other warning follows."""
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 0)
    client = Client(rig.stores)
    async with Worker(rig.stores, app):
        run = client.run(await rig.submit(uses_a_large_result))
        await until(lambda: ran["release a"] == 1)
        await rig.until_state(run.id, PublicState.SUSPENDED)
        monkeypatch.setattr(calls, "KEPT_BYTES_MAX", room)
        if then != "a 1":
            broken.update(["a"] if then == "failed" else [])
            await client.run((await rig.members(run.id))["convert"]).rerun()
        for name in ("first", "second"):
            await rig.answer(run.id, name)
        assert await run.result(timeout="20s") == [then]
    page = await rig.stores.attempt.read_log(AttemptReadLog(execution_id=run.id, attempt_index=0))
    assert {line.text.partition(" since ")[0] for line in page.lines} == (
        set() if then == "a 1" else {"'convert' has run again"}
    )


@app.task(quota="one")
async def in_one_slot(ctx: Context) -> str:
    return await ctx.call(convert, "a")


async def test_a_call_is_rerun_just_before_its_result_is_read(rig: Rig, monkeypatch) -> None:
    """The caller gives up its slot, which the rerun needs."""
    client, read = Client(rig.stores), calls._result

    async def rerun_and_read(run, task, child_id):
        if not ran["reruns"]:
            ran["reruns"] += 1
            await client.run(child_id).rerun()
        return await read(run, task, child_id)

    monkeypatch.setattr(calls, "_result", rerun_and_read)
    for name in ("RERUN_WAIT_MS", "RERUN_PAUSE_S"):
        monkeypatch.setattr(calls, name, 0)
    await client.quotas.set("one", max_running=1)
    async with Worker(rig.stores, app):
        assert await client.run(await rig.submit(in_one_slot)).result(timeout="10s") == "a 2"


@app.task
async def nap(ctx: Context, seconds: int) -> int:
    await ctx.sleep("nap", seconds)
    return seconds


@app.task
async def leaves_a_nap(ctx: Context, how: str, then: str) -> object:
    """Begin anew while a nap of a minute goes on; then call that task again, or sleep."""
    ran[f"starts {how}"] += 1
    if how == "submit":
        await ctx.submit(nap, 60)
    elif how == "call":
        await ctx.first("race", nap=ctx.call(nap, 60), late=1)
    elif then == "call":
        return await ctx.first("race", nap=ctx.call(nap, 3_600), late="10m")
    else:
        await ctx.sleep("rest", "1h")
        return await ctx.step("pay", release, "rest")
    return await ctx.begin_anew(how="", then=then)


@pytest.mark.parametrize("how", ["submit", "call"])
async def test_a_call_from_before_the_new_beginning_wakes_no_later_one(ff, how: str) -> None:
    """The run would hold a worker until the later call has ended."""
    run = await ff.submit(leaves_a_nap, how, "call")
    assert await run.result() == ["late", None]
    assert ran["starts "] == 2


@pytest.mark.parametrize("how", ["submit", "call"])
async def test_check_misses_no_call_from_before_the_new_beginning(ff, how: str) -> None:
    run = await ff.submit(leaves_a_nap, how, "sleep")
    await ff.advance(minutes=5)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms() + 3_600_000)
    assert (await asyncio.to_thread(play, history, leaves_a_nap)).message == "does 'pay'"


@app.task
async def naps_twice(ctx: Context) -> None:
    """Only its first run submits a nap."""
    if not ran["naps"]:
        await ctx.submit(nap, 60)
    else:
        await ctx.sleep("rest", "1h")
    await ctx.step("pay", ran.update, ["naps"])


async def test_check_misses_no_call_from_before_a_rerun(ff) -> None:
    run = await ff.submit(naps_twice)
    await run.result()
    await ff.client.run(run.id).rerun()
    await ff.advance(minutes=5)
    history = await read_history(ff.backend, run.id, ff.clock.now_ms() + 3_600_000)
    assert (await asyncio.to_thread(play, history, naps_twice)).message == "does 'pay'"


@app.task
async def slowly(ctx: Context, name: str) -> str:
    await ctx.step("convert", asyncio.sleep, 2)
    return await convert.function(ctx, name)


@app.task
async def falls_back(ctx: Context, limit_s: float) -> str:
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await asyncio.gather(ctx.call(slowly, "first"), ctx.step("beside", asyncio.sleep, 5))
    found = await ctx.call(slowly, "second")
    seen = await ctx.step("seen", lambda: found)
    await ctx.sleep("upgrade", "1h")
    return f"{seen}, {found}"


@pytest.mark.parametrize("limit_s", [1e-6, 1])
async def test_a_call_that_an_earlier_version_has_finished_is_not_made_anew(ff, limit_s: float) -> None:
    """That version gave it the name of a call that was given up."""
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr("flowfabric.worker.numbered_calls._keep_first_arguments", lambda *_: None)
        run = await ff.submit(falls_back, limit_s)
        await ff.advance(minutes=1)
    before = ran.copy()
    seen, found = (await run.result()).split(", ")
    assert (found, ran) == (seen, before)


@app.task
async def ponder(ctx: Context, model: str, seconds: int) -> str:
    ran[model] += not ctx.is_resumed
    await ctx.sleep("pondering", seconds)
    return model


@app.task
async def cuts_a_request(ctx: Context, way: str) -> float:
    began = asyncio.get_running_loop().time()
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await (ctx.map(ponder, ["a"], seconds=1) if way == "map" else getattr(ctx, way)(ponder, "a", 1))
    return asyncio.get_running_loop().time() - began


@pytest.mark.parametrize("way", ["call", "map", "submit"])
async def test_the_cancel_of_a_call_does_not_wait_for_the_store(ff, monkeypatch, way: str) -> None:
    """Else other branches overtake it at the first start only. The report does wait, so the call is made whole."""
    make, made = calling._call, []

    async def slowly(*arguments):
        await asyncio.sleep(5)  # sleeps: by virtual time
        made.append(await make(*arguments))
        return made[-1]

    monkeypatch.setattr(calling, "_call", slowly)
    run = await ff.submit(cuts_a_request, way)
    assert await run.result() == pytest.approx(1, abs=0.1) and len(made) == 1
