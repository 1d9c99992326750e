"""Refunds fail often, and an operator reruns the run or its undoing in between. No payment is refunded twice or lost.

`FLOWFABRIC_UNDOING_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress

import pytest

from flowfabric import App, Context, PermanentError, RetryableError
from flowfabric.contract.errors import Refused
from flowfabric.worker.members import read_members
from tests.worker.slow_store import slow_down

SEEDS = range(int(os.environ.get("FLOWFABRIC_UNDOING_SEEDS", "12")))
KINDS = (
    *("after", "before", "same key", "new keys", "local", "inner", "two", "numbered"),
    *("call", "own call", "deep call", "map", "loop", "branches", "anew"),
)
app = App("undoings")


class Bank:
    """Payments are named by their purpose and a number."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.refusals = random.Random(seed).choice([0.2, 0.4, 0.6])
        self.paid: Counter[str] = Counter()
        self.by_key: dict[str, str] = {}
        self.refunded: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.delivered: set[str] = set()
        """The payments in the results of successes."""
        self.stale: set[str] = set()
        """The ones among them that had been refunded before."""
        self.unanswered: set[str] = set()
        self.outages = 0
        """So many payments with new keys get no answer."""
        self.next_end: tuple[int, str] = (0, "")
        self.ends: dict[int, tuple[int, str]] = {}
        """By attempt: the position in the plan at which it fails or waits."""

    @property
    def payments(self) -> set[str]:
        return {f"{name}#{number}" for name, count in self.paid.items() for number in range(count)}

    def refuses(self, payment: str) -> bool:
        return random.Random(f"{self._seed} {payment} {self.refused[payment]}").random() < self.refusals


banks: list[Bank] = []


@pytest.fixture
def flowfabric_app() -> App:
    return app


async def pay(name: str, key: str = "", may_fail: bool = False) -> str:
    (bank,) = banks
    payment = bank.by_key[key] = f"{name}#{bank.paid[name]}"
    bank.paid[name] += 1
    if may_fail and bank.outages:
        bank.outages -= 1
        bank.unanswered.add(payment)
        raise RetryableError("no answer")
    return payment


async def refund(payment: str) -> None:
    (bank,) = banks
    if bank.refuses(payment):
        bank.refused[payment] += 1
        raise PermanentError("the bank refuses")
    bank.refunded[payment] += 1


async def refund_by_key(key: str) -> None:
    if key in banks[0].by_key:
        await refund(banks[0].by_key[key])


@app.task
async def book(ctx: Context, name: str, depth: int = 0) -> str:
    """With a depth, the task at the bottom registers the refund."""
    if depth > 1:
        return await ctx.call(book, name, depth - 1)
    payment = await ctx.step("pay", pay, name)
    if depth:
        await ctx.undo("pay", refund, payment)
    return payment


charge = app.task(name="charge")(pay)


async def act(ctx: Context, name: str, kind: str) -> list[str]:
    async def after(step: str, purpose: str = name) -> str:
        await ctx.undo(step, refund, payment := await ctx.step(step, pay, purpose))
        return payment

    async def call(task, called: str, purpose: str = name) -> str:
        await ctx.undo(called, refund, payment := await ctx.call(task, purpose))
        return payment

    async def both() -> list[str]:
        return [await pay(name + each) for each in "ab"]

    match kind:
        case "before" | "same key" | "new keys":
            own = f"{ctx.execution_id} {name}"
            key = {"before": await ctx.step_key(name), "new keys": f"{own} {ctx.attempt}"}.get(kind, own)
            await ctx.undo(name, refund_by_key, key)
            found = [await ctx.step(name, pay, name, key, kind == "new keys")]
        case "local":
            found = [await ctx.step(name, pay, name)]
            await ctx.undo(name, lambda: refund(found[0]))
        case "inner":
            found = [await ctx.step(name, after, f"in {name}")]
        case "two":
            for payment in (found := await ctx.step(name, both)):
                await ctx.undo(name, refund, payment)
        case "numbered":
            found = [await after(ctx.unique_name("pay"), name + each) for each in "ab"]
        case "call":
            found = [await call(book.using(name=name), name)]
        case "own call" | "deep call":
            found = [await ctx.call(book, name, 1 + (kind == "deep call"))]
        case "map":
            found = await ctx.map(book, [name + "a", name + "b"], depth=1)
        case "loop":
            found = [await call(charge, "charge", name + each) for each in "ab"]
        case "branches":
            found = await asyncio.gather(after(name), ctx.call(book.using(name=f"{name} too"), name + "b", 1))
        case _ if kind.startswith("called "):
            found = await ctx.call(part.using(name=name), name, kind.removeprefix("called "))
        case _:
            found = [await after(name)]
    return found


@app.task(retries=3, backoff="1s")
async def part(ctx: Context, name: str, kind: str, held: tuple[str, ...] = ()) -> list[str]:
    if kind == "anew":
        await ctx.begin_anew(name=name, kind="two", held=await act(ctx, f"{name} at first", "two"))
    return [*held, *await act(ctx, name, kind)]


@app.task(retries=3, backoff="1s")
async def orders(ctx: Context, plan: list[str], start: int = 0, held: tuple[str, ...] = ()) -> None:
    (bank,) = banks
    if not ctx._run.is_past:  # a refused rerun begins no task, and its replay gets no further than before
        bank.ends.setdefault(ctx.attempt, bank.next_end)
    ends_at, how = bank.ends[max(each for each in bank.ends if each <= ctx.attempt)]
    for at in range(start, len(plan) + 1):
        if at >= ends_at and how == "fails":
            raise PermanentError("sold out")
        if at >= ends_at and how == "waits":
            await ctx.wait_for_signal("confirmed")
        if plan[at : at + 1] == ["anew"]:
            await ctx.begin_anew(plan=plan, start=at + 1, held=held)
        if at < len(plan):
            held = (*held, *await act(ctx, f"s{at}", plan[at]))
    if not ctx._run.is_past:
        bank.stale |= bank.refunded.keys() & held
        bank.delivered.update(held)


@pytest.mark.parametrize("seed", SEEDS)
async def test_each_payment_is_delivered_or_refunded_once(ff, seed: int) -> None:
    chance = random.Random(seed)
    banks[:] = [bank := Bank(seed)]
    plan = chance.choices(chance.sample(KINDS, 3), k=chance.randint(1, 4))
    plan = [chance.choice([each, each, f"called {each}"]) for each in plan]
    if seed % 4 == 3:
        slow_down(ff, seed)
    goes_by_steps, hows = chance.random() < 0.5, ["fails", "waits", "succeeds"][: chance.randint(1, 3)]

    def draw_end() -> None:
        bank.next_end = (
            chance.choice([len(plan), len(plan), chance.randint(0, len(plan))]),
            chance.choice(hows),
        )
        bank.outages = chance.randrange(3)

    async def let_it_end() -> None:
        await ff.advance(minutes=2)
        if await run.state() == "suspended":
            await run.cancel()
            await ff.advance(minutes=2)

    async def find_failed_undoing():
        undoings = [each.execution for each in await read_members(ff.backend, run.id) if each.name == "undo"]
        is_left = undoings and undoings[-1].public_state == "failed" and await run.state() != "completed"
        return ff.client.run(undoings[-1].execution_id) if is_left else None

    draw_end()
    run = await ff.client.submit(orders, plan)
    for _ in range(chance.randint(1, 4)):
        await let_it_end()
        draw_end()
        names = sorted(each.name for each in await run.steps() if each.outcome == "done") * goes_by_steps
        with suppress(Refused):
            if chance.random() < 0.25 and (undoing := await find_failed_undoing()):
                await undoing.rerun()
            else:
                await run.rerun(from_step=chance.choice([*names, ""]))
    await let_it_end()
    bank.refusals, bank.outages, bank.next_end = 0, 0, (0, "succeeds")
    if chance.random() < 0.5:
        for _ in range(2):  # the first may fail as `not_undone`
            if await run.state() != "completed":
                await run.rerun()
                await ff.advance(minutes=2)
        assert await run.state() == "completed", plan
    elif undoing := await find_failed_undoing():
        await undoing.rerun()
        await ff.advance(minutes=2)

    assert set(bank.refunded.values()) <= {1}, plan
    assert not bank.stale, plan
    # The calls of a loop are undone all or none, also after a success.
    assert bank.delivered.isdisjoint(bank.refunded) or (goes_by_steps and "loop" in plan), plan
    left = bank.payments - bank.refunded.keys() - bank.delivered
    left -= bank.unanswered if bank.delivered else set()  # a success undoes nothing
    left -= bank.refused.keys() if goes_by_steps else set()  # a rerun from a step leaves the rest
    assert not left or ("local" in str(plan) and await find_failed_undoing()), (plan, left)
