"""Handlers that talk, begin anew and are undone: what `conversations` has workers run that it kills."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final, Literal

from flowfabric import App, Context
from flowfabric.worker import former_holders
from tests.faults.witness import FOLDER_VARIABLE, Fact, Witness

LEGS: Final = ("flight", "hotel", "car")
ROUND: Final = 7
"""Messages after which a chat begins anew."""
former_holders.HEARD_WITHIN_MS = 1_000

app = App("talking")


@cache
def witness() -> Witness:
    """Return what writes down the deeds of this process."""
    return Witness(Path(os.environ[FOLDER_VARIABLE]))


def saw(ctx: Context, what: Literal["started", "completed"], mark: str) -> str:
    """Write down that something was done, or undone, and when; return its mark."""
    data = f"{time.monotonic_ns()} {mark}"
    witness().saw(Fact(what=what, execution_id=ctx.execution_id, attempt_index=ctx.attempt_index, data=data))
    return mark


@app.task(retries=1_000, backoff="10ms", max_lost_processes=1_000)
async def chat(ctx: Context, got: list[int]) -> list[int]:
    """Return all messages up to a null, in order; stream each outside of steps."""
    inbox = ctx.inbox("user")
    for _ in range(ROUND):
        number = (await inbox.get()).value
        if number is None:
            return got
        await ctx.stream(number)
        got.append(await ctx.step(f"hear {number}", int, number))
    await ctx.begin_anew(got=got)
    return []


@app.task(retries=0, max_lost_processes=1_000)
async def travel(ctx: Context, begins_anew: bool, fails: bool, leg: int = 0) -> None:
    """Book three legs, in one go or beginning anew after each; then fail, or wait for ever."""

    def act(what: Literal["started", "completed"]) -> Callable[[str], str]:
        return lambda mark: saw(ctx, what, mark)

    for number, name in enumerate(LEGS[leg:], start=leg):
        mark = await ctx.step(name, act("started"), f"{name} {os.urandom(4).hex()}")
        await ctx.undo(name, act("completed"), mark)
        await ctx.sleep(f"after {name}", "10ms")
        if begins_anew and number + 1 < len(LEGS):
            await ctx.begin_anew(begins_anew=True, fails=fails, leg=number + 1)
    if fails:
        raise ValueError("no money")
    await ctx.wait_for_signal("never")
