"""Sagas that take messages between their bookings. Their results list the messages, whatever reruns came between."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any

from flowfabric import Context, SignalTimeout
from flowfabric.contract.step import find_inboxes
from tests.simulator.history import History
from tests.simulator.loop import now, pause
from tests.simulator.persisting import try_once

INBOX, NOISE = "inbox", "noise"
MAIL = "mail"
WAYS = ("get", "get", "poll", "first", "either", "either", "busy", "beside")


def add_mail(chance: random.Random, plan: list[Any], run: str) -> list[float]:
    """Put hops that take a message into a plan; return the pauses of their sender."""
    count = chance.choice([0, 1, 2, 4])
    for number in range(count):
        booking = {"do": "book", "name": f"{run}.m{number}", "seconds": chance.randrange(2), "refusals": 0}
        hop = {"do": MAIL, "name": MAIL, "way": chance.choice(WAYS), "hops": [booking]}
        plan.insert(chance.randrange(len(plan)), hop)
    return [chance.choice([0.001, 0.5, 2, 5]) for _ in range(2 * count)]


async def send(run: Any, pauses: list[float]) -> None:
    for number, seconds in enumerate(pauses):
        await pause(seconds)
        began = now()
        if number % 3 != 1:
            await try_once(run.signal(NOISE, NOISE))
        if await try_once(run.signal(INBOX, number, idempotency_key=f"{number}")):
            History.current.note("mailed", run.id, number=number, began=began)


async def take(ctx: Context, hop: Any, book: Callable[[], Awaitable[list[str]]]) -> list[str]:
    """Return the next message as an entry of the result, with the bookings beside it."""
    inbox, bookings = ctx.inbox(INBOX), []
    for number in itertools.count():
        name = f"{hop['short']}.{number}"
        with contextlib.suppress(SignalTimeout):
            match hop["way"]:
                case "first":
                    _, message = await ctx.first(name, mail=inbox.get(), late="3s")
                case "either":
                    _, message = await ctx.first(name, noise=ctx.inbox(NOISE).get(), mail=inbox.get())
                case "busy" if number < 4:
                    _, message = await ctx.first(
                        name, work=ctx.step(f"{name} work", pause, 0.5), mail=inbox.get()
                    )
                case "beside":
                    message, bookings = await asyncio.gather(inbox.get(), book())
                case way:
                    message = await inbox.get(timeout="3s" if way == "poll" else None)
            if message is not None and message.value != NOISE:
                break
    # The simulator's own answers come last.
    return [f"{MAIL} {message.value if isinstance(message.value, int) else math.inf}", *bookings]


def check(run: str, result: list[str], history: History) -> None:
    """The result has each message once and in order. Only going back to an earlier life passes over any."""
    taken = [float(each.split()[1]) for each in result if each.startswith(MAIL)]
    numbers = [each for each in taken if each < math.inf]
    mailed = [note for note in history.notes["mailed"] if note.run == run]
    # A stray copy of a refused message may arrive at any time.
    in_turn = [each for each in taken if each in {note.number for note in mailed}]
    if in_turn != sorted(in_turn) or len(set(numbers)) < len(numbers):
        history.violate("a result has a message twice or out of order", taken, run)
    if any(each.execution_id == run and each.back_to for each in history.requested("step.restart")):
        return
    # A rerun from a step cannot tell an inbox that has delivered nothing yet from an early answer.
    is_read, dropped_at = False, 0.0
    for call in history.called("step.store", "step.restart", "execution.replay"):
        if call.command.execution_id != run:
            continue
        if call.name == "step.store":
            is_read |= call.is_ok and INBOX in find_inboxes([step.name for step in call.command.steps])
        elif call.name == "step.restart" or call.command.from_step:
            is_read, dropped_at = False, dropped_at if is_read or call.name == "step.restart" else call.ended
    sent = {note.number for note in mailed if note.began > dropped_at}
    if missed := [
        each
        for each in sent - {*numbers}
        if each < (math.inf if math.inf in taken else max(in_turn, default=0))
    ]:
        history.violate("a result lacks a message", (sorted(missed), taken), run)
