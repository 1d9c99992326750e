"""Each registration of `ctx.undo` is carried out once, with its own arguments, over all attempts of a run."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import date
from decimal import Decimal
from os import remove  # noqa: F401 -- a stored entry names it
from typing import Any

import msgspec
import pytest

from flowfabric import App, Context, PermanentError, StepFailed, current_context
from flowfabric.contract.states import PublicState
from flowfabric.testing import Lab
from flowfabric.worker import calls, kept_undos, undo

app = App("registrations")
happened: list[Any] = []


@pytest.fixture
def flowfabric_app() -> App:
    happened.clear()
    return app


async def refund(key: Any) -> None:
    happened.append(key)


async def pay(is_answered: bool = True) -> None:
    if not is_answered:
        raise ConnectionError("the bank may have paid")


async def undoing_of(ff: Lab, run: Any) -> Any:
    await ff.advance(minutes=5)
    return (await ff.client.run(run.id).describe()).undoing


@app.task(retries=2, backoff="1s")
async def with_keys(ctx: Context, keys: str, is_paid: bool) -> None:
    await ctx.undo("pay", refund, keys[ctx.retry_count])
    await ctx.step("pay", pay, is_paid and ctx.retry_count == 2)
    await ctx.sleep("a new start", "1s")
    raise PermanentError("sold out")


@pytest.mark.parametrize(("keys", "refunded"), [("aaa", "a"), ("abc", "cba"), ("aab", "ba"), ("abb", "ba")])
@pytest.mark.parametrize("is_paid", [True, False])
async def test_each_attempt_has_its_own_key(ff: Lab, keys: str, refunded: str, is_paid: bool) -> None:
    """An attempt without an answer may have paid."""
    run = await ff.submit(with_keys, keys, is_paid)
    assert (await undoing_of(ff, run)).public_state is PublicState.COMPLETED
    assert happened == list(refunded)
    happened.clear()
    await ff.client.run(run.id).rerun()
    assert (await undoing_of(ff, run)).public_state is PublicState.COMPLETED
    assert happened == list(refunded)


async def refund_all(*keys: int, **amounts: set[int]) -> None:
    happened.append((keys, amounts))


class Bank:
    @staticmethod
    async def refund(key: str) -> None:
        happened.append(key)


async def untyped(key) -> None: ...


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "is_stored"),
    [
        (refund_all, (1, 2), {"cents": {3}}, True),
        (Bank.refund, ("a",), {}, True),
        (untyped, ({1: 2},), {}, False),
        (untyped, (b"a",), {}, False),
    ],
)
def test_arguments_are_stored_if_they_come_back_equal(function, args, kwargs, is_stored) -> None:
    """Otherwise the task's replay has to provide them."""
    found = kept_undos.find(
        kept_undos.read(kept_undos.keep(kept_undos.Undo("pay", function, args, kwargs))), pay
    )
    assert (found and (found.function, found.args, found.kwargs)) == (
        (function, args, kwargs) if is_stored else None
    )


@pytest.mark.parametrize(
    "name",
    [f"{__name__}:remove", f"{__name__}:os.remove", f"{os.name}:remove", "os:remove", "certifi.core:where"],
)
def test_an_entry_names_only_the_applications_functions(name: str) -> None:
    assert kept_undos.find(kept_undos.UndoEntry("pay", name, msgspec.Raw(b"{}")), pay) is None


@app.task
async def without_a_parameter() -> None:
    await current_context().undo("pay", lambda: happened.append("a"))
    await current_context().step("pay", pay)
    raise PermanentError("sold out")


@app.task
def plain_without_a_parameter() -> None:
    current_context().undo("pay", lambda: happened.append("a"))
    current_context().step("pay", lambda: None)
    raise PermanentError("sold out")


@pytest.mark.parametrize("task", [without_a_parameter, plain_without_a_parameter])
async def test_the_replay_has_a_current_context(ff: Lab, task: Any) -> None:
    await undoing_of(ff, await ff.submit(task))
    assert happened == ["a"]


@app.task
async def from_inside(ctx: Context) -> None:
    async def pay_all() -> None:
        for key in "abc":
            await ctx.undo("pay", refund, key)

    await ctx.step("pay", pay_all)
    raise PermanentError("sold out")


async def test_too_many_inside_of_a_step(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(undo, "INNER_MAX", 2)
    run = await ff.submit(from_inside)
    await undoing_of(ff, run)
    assert happened == ["b", "a"]
    assert "cannot be undone" in str([line async for line in ff.client.run(run.id).log()])


@app.task
async def part(number: int) -> str:
    if number:
        raise PermanentError("sold out")
    return "x" * 500


@app.task
async def after_a_map(ctx: Context) -> None:
    outcomes = await ctx.map(part, [0, 1], return_exceptions=True)
    await ctx.undo("pay", lambda: happened.extend(type(each).__name__ for each in outcomes))
    await ctx.step("pay", pay)
    raise PermanentError("sold out")


async def test_the_replay_reads_the_large_outcomes_of_a_failed_map(
    ff: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "KEPT_BYTES_MAX", 100)
    await undoing_of(ff, await ff.submit(after_a_map))
    assert happened == ["str", "StepFailed"]


@app.task
async def changing(ctx: Context) -> None:
    is_new = "deployed" in happened
    await ctx.undo("a", refund, "a")
    await ctx.step("a", pay)
    await ctx.step("b", pay)
    with suppress(StepFailed):
        await ctx.step("c", pay, False)
    if is_new:
        for name in "bcd":
            await ctx.undo(name, refund, name)
    await ctx.step("d" if is_new else "former", pay)
    await ctx.wait_for_signal("confirmed")


async def test_changed_code_adds_functions_for_finished_steps_only(ff: Lab) -> None:
    run = await ff.submit(changing)
    happened.append("deployed")
    await run.cancel()
    assert happened == ["deployed", "b", "a"]


VALUES = [b"a", Decimal("1.10"), date(2020, 1, 2), (1, 2), {1}, {1: 2}, PublicState.FAILED, "plain"]


async def refund_later(details: dict[str, Any]) -> None:
    happened.append(repr(details["value"]))
    await pay(len(happened) > 8)


@app.task
async def with_details(ctx: Context, at: int) -> None:
    happened.append("start")
    await ctx.undo("pay", refund_later, details={"value": VALUES[at]})
    await ctx.step("pay", pay)
    raise PermanentError("sold out")


@pytest.mark.parametrize("at", range(len(VALUES)))
async def test_each_try_gets_the_same_objects(ff: Lab, at: int) -> None:
    """The task is replayed again only if its objects differ from the stored ones."""
    await undoing_of(ff, await ff.submit(with_details, at))
    assert set(happened) == {"start", repr(VALUES[at])}
    assert (happened.count("start") == 2) == (VALUES[at] == "plain")


@app.task(retries=3, backoff="1s")
async def retried_member(ctx: Context, retries: int, life: int = 0) -> None:
    seen = (life, ctx.retry_count)
    if ctx.retry_count < retries - life:
        raise ConnectionError

    def release() -> None:
        happened.append(seen)
        if len(happened) == 1:
            raise ConnectionError

    await ctx.undo("pay", release)
    await ctx.step("pay", pay)
    if not life:
        await ctx.begin_anew(retries=retries, life=1)
    await ctx.wait_for_signal("confirmed")


@pytest.mark.parametrize("retries", [1, 2, 3])
async def test_the_replay_keeps_its_retry_count_when_the_workflow_is_rerun(ff: Lab, retries: int) -> None:
    """The rerun of a member waits for its undoing, and has set the run's own count back by then."""
    flow = app.workflow("order")
    run = await ff.client.submit(flow.outcomes([flow.add(retried_member, retries)]))
    await ff.advance(minutes=1)
    await run.cancel()
    await ff.advance(seconds=0.001)
    assert len(happened) == 1
    await run.rerun()
    await ff.advance(minutes=1)
    assert happened[:3] == [(1, retries - 1), (1, retries - 1), (0, retries)]
