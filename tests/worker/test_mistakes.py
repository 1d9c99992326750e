"""Mistakes that everybody makes once: each is answered by its cause, its line and the way out, and never by silence."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from flowfabric import App, Context, SyncContext, TaskFailed
from flowfabric.client.run import Run
from flowfabric.contract.errors import Misuse
from flowfabric.testing.lab import Lab
from flowfabric.worker.loading import load_app

app = App("mistakes")
paid: list[int] = []


async def pay(cents: int = 500) -> dict[str, int]:
    paid.append(cents)
    return {"cents": cents}


def lines() -> Generator[int]:
    yield 1


@app.task(retries=3)
async def convert(cents: int) -> int:
    return cents


@app.task(retries=3)
async def step_without_await(ctx: Context) -> str:
    ctx.step("pay", pay, 500)
    return "paid back"


@app.task(retries=3)
async def sleep_without_await(ctx: Context) -> None:
    ctx.sleep("a day", "1d")
    await ctx.step("remind", pay)


@app.task(retries=3)
async def call_without_await(ctx: Context) -> Any:
    return ctx.call(convert, 5)


@app.task(retries=3)
async def task_without_await(ctx: Context) -> None:
    convert(5)
    await ctx.step("pay", pay)


@app.task(retries=3)
async def question_without_await(ctx: Context) -> None:
    if ctx.wait_for_signal("review", about="a refund"):
        await ctx.step("pay", pay)


@app.task(retries=3)
async def use_without_await(ctx: Context) -> int:
    found = ctx.step("load", pay)
    return found["cents"]


@app.task(retries=3)
async def swallowed(ctx: Context) -> str:
    ctx.step("pay", pay)
    try:
        await ctx.step("remind", pay)
    except Exception:
        return "paid back"
    return "reminded"


@app.task(retries=3)
async def called_already(ctx: Context) -> None:
    await ctx.step("pay", pay(500))


@app.task(retries=3)
async def generator(ctx: Context) -> None:
    await ctx.step("read", lines)


@app.task(retries=3)
def coroutine_in_plain_task(ctx: SyncContext) -> None:
    ctx.step("pay", lambda: pay(500))


@app.task(retries=3)
async def name_forgotten(ctx: Context) -> None:
    await ctx.step(pay, 500)


@app.task(retries=3)
def name_forgotten_plainly(ctx: SyncContext) -> None:
    ctx.step(pay, 500)


@app.task(retries=3)
async def sleep_without_name(ctx: Context) -> None:
    await ctx.sleep(60)


@app.task(retries=3)
def sleep_without_name_plainly(ctx: SyncContext) -> None:
    ctx.sleep(60)


@app.task(retries=3)
async def same_name_in_loop(ctx: Context) -> None:
    for cents in (1, 2):
        await ctx.step("pay", pay, cents)


@app.task(retries=3)
async def unknown_option(ctx: Context) -> None:
    await ctx.using(retry=3).step("pay", pay)


@app.task(retries=3)
async def task_called_already(ctx: Context) -> None:
    await ctx.call(convert(5))


@app.task(retries=3)
async def no_items(ctx: Context) -> None:
    await ctx.map(convert, 5)


@app.task(retries=3)
async def race_as_map(ctx: Context) -> None:
    await ctx.race(convert, [1, 2])


@app.task(retries=3)
async def wait_in_step(ctx: Context) -> None:
    await ctx.step("pay", lambda: ctx.sleep("a day", "1d"))


@app.task(retries=3)
async def wait_swallowed(ctx: Context) -> None:
    try:
        await ctx.sleep("a day", "1d")
    except BaseException:
        await asyncio.sleep(0)


@app.task(retries=3)
async def result_of_no_type(ctx: Context) -> Any:
    return asyncio.Lock()


@app.task(retries=3)
async def result_of_another_type() -> int:
    return "5"  # type: ignore[return-value]


@app.task(retries=3)
async def result_forgotten() -> int:  # type: ignore[return]
    pass


@pytest.fixture
def flowfabric_app() -> App:
    paid.clear()
    return app


MISTAKES: dict[Any, str] = {
    step_without_await: 'ctx.step("pay") was never awaited, so it did nothing: write `await` before it',
    sleep_without_await: 'ctx.sleep("a day") was never awaited',
    call_without_await: "ctx.call(convert) was never awaited",
    task_without_await: "convert() was never awaited",
    question_without_await: 'ctx.wait_for_signal("review") was never awaited',
    use_without_await: 'ctx.step("load") was never awaited',
    swallowed: 'ctx.step("pay") was never awaited',
    called_already: "ctx.step('pay', load, url) and not ctx.step('pay', load(url))",
    generator: "step 'read' returned a generator, so its function has not run: return a value",
    coroutine_in_plain_task: "step 'pay' returned a coroutine, which only an `async def` task awaits",
    name_forgotten: 'a step begins with its name, which is missing: ctx.step("pay", pay, ...) (test_mistakes.py:',
    name_forgotten_plainly: 'a step begins with its name, which is missing: ctx.step("pay", pay, ...)',
    sleep_without_name: "missing 1 required positional argument: 'duration': it is called as ctx.sleep(name, duration)",
    sleep_without_name_plainly: "it is called as ctx.sleep(name, duration) (test_mistakes.py:",
    unknown_option: "keyword argument 'retry': it is called as ctx.using(*, retries=0, backoff=None, timeout=None)",
    task_called_already: "convert was called already: give the task and then its arguments, as in (convert, 500)",
    no_items: "a task is mapped over items, such as those of a list, not over 5",
    race_as_map: "a race takes a list of tasks and then their arguments",
    same_name_in_loop: "the name 'pay' is used twice in one run: put what makes it different into it",
    wait_in_step: "step 'pay' cannot wait for 'a day': wait in the task itself",
    wait_swallowed: "let it pass, for example by catching Exception instead of BaseException",
    result_of_no_type: "the result cannot be stored: Lock has no JSON form",
    result_of_another_type: "has returned something else than it is annotated to return: Expected `int`, got `str`",
    result_forgotten: "has returned something else than it is annotated to return: Expected `int`, got `null`",
}


@pytest.mark.parametrize("task", MISTAKES, ids=lambda task: task.name)
def test_a_mistake_fails_at_once_and_says_what_to_write(ff: Lab, task: Any) -> None:
    """Such a run is not tried again, pays nothing after the mistake, and names the cure."""
    run = ff.submit(task)
    with pytest.raises(TaskFailed) as failed:
        run.result()
    assert MISTAKES[task] in failed.value.message
    assert len(run.attempts()) == 1
    assert paid == ([1] if task is same_name_in_loop else [])
    if "never awaited" in MISTAKES[task]:
        _, line = inspect.getsourcelines(task.function)
        assert f"test_mistakes.py, line {line + 2}: " in failed.value.message


OPTIONS: dict[str, tuple[dict[str, Any], str]] = {
    "retry for retries": ({"retry": 3}, "for a number of retries write retries=3, not 3"),
    "priority as word": ({"priority": "high"}, "such as priority=100: higher ones run first, not 'high'"),
    "no time": ({"timeout": [5]}, 'text such as "30s", not [5]'),
    "no unit": ({"timeout": "5"}, "write it with its unit"),
}


@pytest.mark.parametrize("option", OPTIONS)
def test_an_option_of_another_type_says_what_was_meant(option: str) -> None:
    """A task with it is refused when it is defined."""
    given, says = OPTIONS[option]
    with pytest.raises(Misuse) as refused:
        App("options").task(**given)(pay)
    assert says in refused.value.message


def test_an_app_that_does_not_load_names_the_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where Python, or a type checker, would have said something else or nothing."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    text = "from flowfabric import App\napp = App('shop')\n@app.task({})\ndef pay() -> None: ...\n"
    for option, says in (("time_out=5", "did you mean timeout=?"), ("retry=3", "write retries=3, not 3")):
        file = tmp_path / f"mistaken_{option[:5]}.py"
        file.write_text(text.format(option), encoding="utf-8")
        with pytest.raises(Misuse) as refused:
            load_app(str(file))
        assert says in refused.value.message
        assert f"{file.name}:3)" in refused.value.message


def test_the_context_of_the_other_kind_of_function_is_a_warning() -> None:
    """Editors and type checkers would take calls for right that do nothing. The task itself works."""

    async def refund(ctx: SyncContext) -> None: ...

    def remind(ctx: Context) -> None: ...

    for function, says in ((refund, "annotate a Context"), (remind, "annotate a SyncContext")):
        with pytest.warns(UserWarning, match=says):
            App("contexts").task(function)


def test_a_state_is_read_by_a_call() -> None:
    """Comparing the method itself would only ever be false."""
    run: Any = Run(object(), object(), "{fp:1}:0", task=None)
    with pytest.raises(Misuse, match=r"await run\.state\(\)"):
        assert run.state == "completed"
    assert run.state == run.state
    assert inspect.iscoroutinefunction(Run.state)


# What is no mistake ---------------------------------------------------------------------------------------------------


@app.task
async def beside(ctx: Context) -> int:
    """Await what was begun earlier, in every way that there is."""
    first, second, third = (ctx.step(name, pay, 1) for name in ("first", "second", "third"))
    await ctx.sleep("between", "1h")
    assert inspect.iscoroutine(first)
    assert (inspect if sys.version_info >= (3, 12) else asyncio).iscoroutinefunction(ctx.step)
    await first
    await asyncio.gather(second, asyncio.ensure_future(ctx.step("fourth", pay, 1)))
    async with asyncio.TaskGroup() as group:
        group.create_task(third)
        group.create_task(asyncio.wait_for(ctx.step("fifth", pay, 1), 60))
    loser, winner = (asyncio.create_task(each) for each in (ctx.wait_for_signal("no"), ctx.step("6", pay, 1)))
    await asyncio.wait((loser, winner), return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    loop, elsewhere = asyncio.get_running_loop(), ctx.step("seventh", pay, 1)
    await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(elsewhere, loop).result())
    ctx.step("given up", pay).close()
    return sum(paid)


@app.task
async def reporting(ctx: Context) -> str:
    ctx.progress(50)
    ctx.stream({"half": "done"})
    return "done"


@app.task
async def leaving(ctx: Context) -> str:
    begun = asyncio.create_task(ctx.step("slow", asyncio.Event().wait))
    await ctx.step("quick", pay, 1)
    assert not begun.done()
    return "done"


def test_steps_side_by_side_are_no_mistake(ff: Lab) -> None:
    """A call may be awaited later, by a task, a group or another thread, or be closed."""
    run = ff.submit(beside)
    assert run.result() == 7
    assert run.log() == []


def test_reports_that_nobody_awaits_are_a_warning(ff: Lab) -> None:
    """They change nothing for the run, which ends as before."""
    run = ff.submit(reporting)
    assert run.result() == "done"
    assert [line.partition(": ")[2][:34] for line in run.log()] == [
        "ctx.progress() was never awaited, ",
        "ctx.stream() was never awaited, so",
    ]


@app.task
async def trusting(ctx: Context) -> bool:
    return bool(await ctx.wait_for_signal("offer", about={"cents": 5}))


@app.task
def trusting_in_a_thread(ctx: SyncContext) -> bool:
    return bool(ctx.wait_for_signal("offer", about={"cents": 5}))


@pytest.mark.parametrize("task", [trusting, trusting_in_a_thread])
@pytest.mark.parametrize(("decision", "warnings"), [("approve", 0), ("reject", 1)])
def test_a_rejection_in_an_if_is_a_warning(ff: Lab, task: Any, decision: str, warnings: int) -> None:
    """It stays true, as released programs expect."""
    run = ff.submit(task)
    getattr(run, decision)()
    assert run.result() is True
    assert ["test `verdict.approved`" in line for line in run.log()] == [True] * warnings


def test_a_step_left_behind_is_a_warning(ff: Lab) -> None:
    """A task that returns beside its own step says which one."""
    run = ff.submit(leaving)
    assert run.result() == "done"
    (line,) = run.log()
    assert 'ctx.step("slow") had not ended when the task returned' in line
