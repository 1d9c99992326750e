"""A new version of a task under runs that wait: a step by another name is noticed before or after it is done twice."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import pytest

from flowfabric import App, Context, SyncContext
from flowfabric.contract.attempt import AttemptReadLog
from flowfabric.contract.errors import Misuse
from flowfabric.contract.states import PublicState
from flowfabric.contract.suspension import SuspensionList, WaitpointRead
from flowfabric.worker import Worker, change_questions
from tests.worker.rig import Rig, until

done: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    done.clear()


def pay(by: str) -> str:
    done[by] += 1
    return f"paid by {by}"


def version(pay_as: str, *, first: str = "", formerly: Any = None, **options: Any) -> App:
    """Make a version of a task that pays by a step of this name."""
    app = App("shop")
    how = {} if formerly is None else {"formerly": formerly}

    @app.task(**options)
    async def refund(ctx: Context) -> str:
        if first:
            await ctx.step(first, pay, first)
        paid = await ctx.step(pay_as, pay, pay_as, **how)
        await ctx.wait_for_signal("review")
        await ctx.step("mail", pay, "mail")
        return paid

    return app


async def begun(rig: Rig, app: App) -> Any:
    """Return a run that has paid and waits."""
    async with Worker(rig.stores, app):
        run = await rig.submit("refund")
        await rig.until_state(run, PublicState.SUSPENDED)
    return run


async def log_of(rig: Rig, run: Any) -> str:
    command = AttemptReadLog(execution_id=run, attempt_index=0)
    return "\n".join(line.text for line in (await rig.stores.attempt.read_log(command)).lines)


async def test_a_renamed_step_runs_again_with_a_warning(rig: Rig) -> None:
    """The default does what it always did, and says once which two steps may be the same."""
    run = await begun(rig, version("charge"))
    async with Worker(rig.stores, version("pay")):
        await rig.answer(run, "review", b"1")
        assert (await rig.result(run)).result.data == b'"paid by pay"'
    assert done == {"charge": 1, "pay": 1, "mail": 1}
    said = await log_of(rig, run)
    assert said.count("'pay' is new, and nothing asks any more for 'charge'") == 1
    assert 'ctx.step("pay", ..., formerly="charge")' in said


@pytest.mark.parametrize("options", [{}, {"on_changed_steps": "ask"}])
async def test_a_step_with_its_former_name_is_the_same(rig: Rig, options: dict[str, Any]) -> None:
    """It is not done again, also after further starts, and a run that begins now does it under its new name."""
    run = await begun(rig, version("charge"))
    app = version("pay", formerly=["took", "charge"], **options)
    async with Worker(rig.stores, app):
        await rig.answer(run, "review", b"1")
        assert (await rig.result(run)).result.data == b'"paid by charge"'
    await begun(rig, app)
    assert done == {"charge": 1, "mail": 1, "pay": 1}
    assert await log_of(rig, run) == ""


def unpay(by: str) -> None:
    done[f"back {by}"] += 1


def undoable(name: str, *, says_before: bool, **how: Any) -> App:
    """Make a version that says how its step is undone, before or after it."""
    app = App("shop")

    @app.task
    async def refund(ctx: Context) -> None:
        if says_before:
            await ctx.undo(name, unpay, "all")
        await ctx.step(name, pay, name, **how)
        if not says_before:
            await ctx.undo(name, unpay, "all")
        await ctx.wait_for_signal("review")
        raise ValueError("no")

    return app


@pytest.mark.parametrize("says_before", [True, False])
async def test_a_renamed_step_is_undone_once(rig: Rig, *, says_before: bool) -> None:
    """How it is undone was kept under the former name, and is said again under the new one."""
    run = await begun(rig, undoable("charge", says_before=says_before))
    async with Worker(rig.stores, undoable("pay", says_before=says_before, formerly="charge")):
        await rig.answer(run, "review", b"1")
        await rig.undoer(run, PublicState.COMPLETED)
    assert done == {"charge": 1, "back all": 1}


def undoable_early(name: str, **how: Any) -> App:
    """Make a version that says how its step is undone long before it."""
    app = App("shop")

    @app.task
    async def refund(ctx: Context) -> None:
        await ctx.undo(name, unpay, "all", **how)
        await ctx.wait_for_signal("review")
        await ctx.step(name, pay, name, **how)
        raise ValueError("no")

    return app


async def test_a_renamed_step_without_a_result_is_undone_once(rig: Rig) -> None:
    run = await begun(rig, undoable_early("charge"))
    async with Worker(rig.stores, undoable_early("pay", formerly="charge")):
        await rig.answer(run, "review", b"1")
        await rig.undoer(run, PublicState.COMPLETED)
    assert done == {"pay": 1, "back all": 1}


def paying(*names: str) -> App:
    """Make a version that asks about changes; a step named `flaky` succeeds at its second try."""
    app = App("shop")

    def try_to_pay(name: str) -> None:
        pay(name)
        if (name, done[name]) == ("flaky", 1):
            raise ConnectionError

    @app.task(on_changed_steps="ask")
    async def refund(ctx: Context) -> None:
        for name in names:
            await ctx.using(retries=1, backoff="1ms").step(name, try_to_pay, name)
        await ctx.wait_for_signal("review")

    return app


async def questioned(rig: Rig, new: str) -> Any:
    """Return a run with the steps `a` and `b` that waits for a decision about a new one."""
    run = await begun(rig, paying("a", "b"))
    async with Worker(rig.stores, paying(new)):
        await rig.answer(run, "review", b"1")
        await rig.until_state(run, PublicState.SUSPENDED)
    await rig.answer(run, f"{new}: new or renamed", name="rejected")
    return run


async def test_a_later_try_of_a_new_step_is_no_renaming(rig: Rig) -> None:
    run = await questioned(rig, "flaky")
    async with Worker(rig.stores, paying("flaky")):
        await rig.until_state(run, PublicState.COMPLETED)
    assert done == {"a": 1, "b": 1, "flaky": 2}


async def test_a_question_does_not_turn_to_another_step(rig: Rig) -> None:
    """The next version has `a` again, so `b` is the first step that is left."""
    run = await questioned(rig, "new")
    async with Worker(rig.stores, paying("a", "new")):
        await rig.until_state(run, PublicState.COMPLETED)
    assert done == {"a": 1, "b": 1, "new": 1}


@pytest.mark.parametrize("decision", ["approved", "rejected"])
async def test_a_person_decides_about_a_changed_step(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, decision: Literal["approved", "rejected"]
) -> None:
    """The run stops before it pays once more; approved, the former result counts for the new name from then on."""
    monkeypatch.setenv("FLOWFABRIC_ON_CHANGED_STEPS", "Ask")
    run = await begun(rig, version("charge"))
    async with Worker(rig.stores, version("pay")):
        await rig.answer(run, "review", b"1")
        await rig.until_state(run, PublicState.SUSPENDED)
        (asking,) = (await rig.stores.suspension.list(SuspensionList())).suspensions
        (question,) = asking.waitpoints
        assert (asking.reason, question.key) == ("waiting_for_approval", "pay: new or renamed")
        read = WaitpointRead(execution_id=run, waitpoint_id=question.waitpoint_id)
        about = (await rig.stores.suspension.read_waitpoint(read)).about
        assert about is not None
        assert b"Approve to take the result of 'charge' for 'pay'" in about.data
        assert done == {"charge": 1}
        await rig.answer(run, question.key, name=decision)
        ended = await rig.result(run)
    by = {"approved": "charge", "rejected": "pay"}[decision]
    assert ended.result.data == f'"paid by {by}"'.encode()
    assert done == {"charge": 1, "mail": 1} | ({"pay": 1} if by == "pay" else {})


@pytest.mark.parametrize("options", [{}, {"on_changed_steps": "ask"}])
async def test_steps_that_are_moved_or_added_bother_nobody(rig: Rig, options: dict[str, Any]) -> None:
    """A new step before one that is still asked for is no renamed one."""
    asyncio.get_running_loop().set_debug(
        True
    )  # it is tried out in a thread, which must leave this loop alone
    run = await begun(rig, version("charge"))
    async with Worker(rig.stores, version("charge", first="check", **options)):
        await rig.answer(run, "review", b"1")
        assert (await rig.result(run)).result.data == b'"paid by charge"'
    assert done == {"charge": 1, "check": 1, "mail": 1}
    assert await log_of(rig, run) == ""


def renamed(name: str, **options: Any) -> App:
    """Make a version of a plain task of this name that calls another one."""
    app = App("shop")

    @app.task(name=f"{name}_part", formerly="old_part" if options else None)
    def part(n: int) -> int:
        done["part"] += 1
        return n + 1

    @app.task(name=name, **options)
    def whole(ctx: SyncContext) -> int:
        found = ctx.call(part, 1)
        ctx.wait_for_signal("review")
        return found + ctx.step("add", lambda: 1)

    return app


async def test_a_renamed_task_takes_over_its_runs(rig: Rig) -> None:
    """Runs under the former name go on by the new code, with what they called under former names."""
    async with Worker(rig.stores, renamed("old")):
        run = await rig.submit("old")
        await rig.until_state(run, PublicState.SUSPENDED)
    async with Worker(rig.stores, renamed("new", formerly="old")):
        await rig.answer(run, "review", b"1")
        assert (await rig.result(run)).result.data == b"3"
    assert done["part"] == 1


WRONG: dict[str, Callable[[], Any]] = {
    '"ask" or "run", not \'maybe\'': lambda: version("pay", on_changed_steps="maybe"),
    "which another task is named, too": lambda: Worker(None, _two()),  # type: ignore[arg-type]
}


def _two() -> App:
    app = version("pay", formerly=None)
    app.task(name="back", formerly="refund")(pay)
    return app


@pytest.mark.parametrize("says", WRONG)
def test_names_and_words_that_cannot_work_are_refused(says: str) -> None:
    """They are refused when the task is defined, or when its worker is made."""
    with pytest.raises(Misuse) as refused:
        WRONG[says]()
    assert says in refused.value.message


def test_a_worker_refuses_a_wrong_policy_in_its_environment(monkeypatch) -> None:
    monkeypatch.setenv("FLOWFABRIC_ON_CHANGED_STEPS", "maybe")
    with pytest.raises(Misuse, match='FLOWFABRIC_ON_CHANGED_STEPS is "ask" or "run"'):
        Worker(None, version("pay"))


def renaming(name: str, way: str) -> App:
    """Make a version that pays by a step or a call of this name, and waits twice."""
    app = App("shop")

    @app.task
    async def charge(label: str) -> str:
        pay(label)
        return label

    @app.task(on_changed_steps="ask")
    async def refund(ctx: Context) -> str:
        if way == "step":
            found = await ctx.step(name, charge.function, name)
        else:
            found = await ctx.call(charge.using(name=name), name)
        await ctx.wait_for_signal("review")
        await ctx.wait_for_signal("last")
        return found

    return app


@pytest.mark.parametrize("way", ["step", "call"])
@pytest.mark.parametrize("decision", ["approved", "rejected"])
async def test_a_decision_holds_at_later_starts(rig: Rig, way: str, decision: str) -> None:
    async def waits_for(key: str) -> bool:
        waits = (await rig.stores.suspension.list(SuspensionList())).suspensions
        return any(each.key == key for wait in waits for each in wait.waitpoints)

    async with Worker(rig.stores, renaming("old", way)):
        run = await rig.submit("refund")
        await until(partial(waits_for, "review"))
    async with Worker(rig.stores, renaming("new", way)):
        for key in ("review", "new: new or renamed", "last"):
            await until(partial(waits_for, key))
            await rig.answer(run, key, name=decision)
        result = (await rig.result(run)).result.data
    assert (result, done) == (
        (b'"old"', {"old": 1}) if decision == "approved" else (b'"new"', {"old": 1, "new": 1})
    )


@pytest.mark.parametrize(
    ("former", "warning"), [("step", ""), ("sleep", "which this run has asked. If they are the same")]
)
async def test_a_new_sleep_may_be_a_renamed_wait_and_no_renamed_step(
    rig: Rig, former: str, warning: str
) -> None:
    def sleeper(is_new: bool) -> App:
        app = App("shop")

        @app.task
        async def refund(ctx: Context) -> None:
            if is_new:
                await ctx.sleep("rest", "1ms")
            elif former == "sleep":
                await ctx.sleep("nap", "1ms")
            else:
                await ctx.step("charge", pay, "charge")
            await ctx.wait_for_signal("review")

        return app

    async with Worker(rig.stores, sleeper(is_new=False)):
        run = await rig.submit("refund")
        await until(lambda: has_waitpoint(rig, run, "review"))
    async with Worker(rig.stores, sleeper(is_new=True)):
        await rig.answer(run, "review", b"1")
        await rig.result(run)
    log = await log_of(rig, run)
    assert warning in log if warning else not log


async def has_waitpoint(rig: Rig, run: Any, key: str) -> bool:
    waits = (await rig.stores.suspension.list(SuspensionList())).suspensions
    return any(each.key == key for wait in waits if wait.execution_id == run for each in wait.waitpoints)


@pytest.mark.parametrize("name", ["offer", "bid"])
async def test_a_renamed_step_that_loses_its_race_gets_a_warning(rig: Rig, name: str) -> None:
    def buyer(name: str) -> App:
        app = App("shop")

        @app.task
        async def refund(ctx: Context) -> bool:
            offer = asyncio.create_task(ctx.step(name, pay, name))
            await ctx.step("deadline", until, offer.done)
            is_in_time = not offer.cancel()
            await ctx.wait_for_signal("review")
            return is_in_time

        return app

    run = await begun(rig, buyer("offer"))
    async with Worker(rig.stores, buyer(name)):
        await rig.answer(run, "review", b"1")
        assert (await rig.result(run)).result.data == (b"true" if name == "offer" else b"false")
    assert ("'bid' is new, and nothing asks any more for 'offer'" in await log_of(rig, run)) == (
        name == "bid"
    )


def in_branches(names: tuple[str, ...], **options: Any) -> App:
    """Make a task whose branches finish in the order of their names."""
    app = App("shop")

    @app.task(**options)
    async def refund(ctx: Context) -> None:
        async def after(count: int, name: str) -> None:
            await until(lambda: done.total() >= count)
            pay(name)

        await asyncio.gather(*(ctx.step(name, after, at, name) for at, name in enumerate(names)))
        await ctx.wait_for_signal("review")

    return app


@pytest.mark.parametrize("on_changed_steps", ["run", "ask"])
@pytest.mark.parametrize("place", range(3))
async def test_a_renaming_is_noticed_in_each_branch(rig: Rig, place: int, on_changed_steps: str) -> None:
    names = ("first", "second", "third")
    run = await begun(rig, in_branches(names))
    renamed = (*names[:place], "pay", *names[place + 1 :])
    async with Worker(rig.stores, in_branches(renamed, on_changed_steps=on_changed_steps)):
        await rig.answer(run, "review", b"1")
        if on_changed_steps == "ask":
            await until(lambda: has_waitpoint(rig, run, change_questions.question_about("pay", "")[0]))
            assert "pay" not in done
        else:
            await rig.result(run)
    if on_changed_steps == "run":
        assert f"'pay' is new, and nothing asks any more for {names[place]!r}" in await log_of(rig, run)
