"""Tasks that book things and release them, at any depth of calls. Each booking has an id, and results carry the ids up.

So the checks need no model of reruns and undoings: a result names no released booking, and no booking is forgotten.
"""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from flowfabric import App, Client, Context, PermanentError, StepFailed
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import PublicState
from tests.simulator.history import History
from tests.simulator.loop import pause
from tests.simulator.persisting import try_once

KINDS = ("saga", "brief_saga")
CALLS = ("call", "call", "map", "outcomes", "workflow", "submit")
HOPS = ("book", "book", "book", "local", "inner", "sleep", "fail", "anew")
MOVES = ("cancel", "cancel", "rerun", "rerun", "rerun", "rerun_undoing")
REFUSAL = "it cannot be released"


def draw_plan(chance: random.Random, depth: int = 0) -> list[Any]:
    """Return hops. A booking says how long it takes and how often its release is refused; a call has two plans."""
    plan: list[Any] = []
    for hop in chance.choices([*HOPS, *CALLS * (2 - depth)], k=chance.randint(1, 3)):
        if hop in CALLS:
            plan.append([hop, [draw_plan(chance, depth + 1) for _ in range(2)], int(chance.random() < 0.2)])
        else:
            plan.append([hop, chance.choice([0, 0, 1]), chance.choice([0, 0, 0, 1, 2])])
    return plan


def draw_moves(chance: random.Random) -> list[Any]:
    """Return the moves of an operator, each after a pause."""
    moves = ["cancel", *chance.choices(MOVES, k=chance.randint(1, 8))]
    return [[chance.choice([0.001, 1, 2, 4, 8]), move] for move in moves]


async def operate(client: Client, run: Any, moves: list[Any]) -> None:
    for seconds, move in moves:
        await pause(seconds)
        found = await try_once(run.describe())
        if found is None or found.public_state is PublicState.COMPLETED:
            continue
        if move != "rerun_undoing":
            await try_once(getattr(run, move)())
        elif found.undoing is not None and found.undoing.public_state is PublicState.FAILED:
            await try_once(client.run(found.undoing.execution_id).rerun())


async def book(run: str, name: str, seconds: int) -> str:
    await pause(seconds)
    return f"{run} {name} #{History.current.count(run, name)}"


async def release(booking: str, refusals: int) -> None:
    history = History.current
    if history.count(booking, "release") <= refusals:
        raise PermanentError(REFUSAL)
    history.note("released", booking.split(maxsplit=1)[0], booking=booking)


async def _fail_once(run: str, name: str, is_permanent: int) -> None:
    if History.current.count(run, name) == 1:
        raise (PermanentError if is_permanent else ConnectionError)("not yet")


def add_tasks(app: App) -> None:
    async def saga(ctx: Context, plan: list[Any], held: tuple[str, ...] = ()) -> list[str]:
        for number, (hop, first, second) in enumerate(plan):
            name = f"{hop}{len(plan) - number}"
            if hop == "anew":
                History.current.note("relays_anew", ctx.execution_id)
                await ctx.begin_anew(plan=plan[number + 1 :], held=held)
            elif hop in CALLS:
                held += (*await _call(app, ctx, hop, app.tasks[KINDS[second]].using(name=name), first),)
            elif hop == "sleep":
                await ctx.sleep(name, 1 + 3 * second)
            elif hop == "fail":
                await ctx.step(name, _fail_once, ctx.execution_id, name, first)
            elif hop == "inner":
                held += (await ctx.step(name, _book, ctx, "book", f"{name}.book", first, second),)
            else:
                held += (await _book(ctx, hop, name, first, second),)
        return [*held]

    app.task(saga, name="saga", retries=2, backoff="1s")
    app.task(saga, name="brief_saga", retries=2, backoff="1s", keep="1s")


async def _book(ctx: Context, hop: str, name: str, seconds: int, refusals: int) -> str:
    async def local() -> None:
        await release(booking, refusals)

    booking = await ctx.step(name, book, ctx.execution_id, name, seconds)
    await (ctx.undo(name, local) if hop == "local" else ctx.undo(name, release, booking, refusals))
    if not ctx._run.is_past:
        History.current.note("booked", ctx.execution_id, booking=booking)
    return booking


async def _call(app: App, ctx: Context, hop: str, task: Any, plans: list[Any]) -> list[str]:
    match hop:
        case "map" | "outcomes":
            found = await ctx.map(task, plans, return_exceptions=hop == "outcomes")
            return [booking for each in found if not isinstance(each, StepFailed) for booking in each]
        case "workflow":
            flow = app.workflow("workflow")
            first = flow.add(task.using(name="first"), plans[0])
            return await ctx.call(flow.add(task.using(name="second"), plans[1], first.result))
        case "submit":
            History.current.note("leaves_booking", (await ctx.submit(task, plans[0])).id)
            return []
    return await ctx.call(task, plans[0])


def _sagas(outcome: Any, history: History) -> Iterator[tuple[Any, set[str]]]:
    """Yield each saga with the ids below it, unless it has succeeded twice or an undoing was cut short."""
    for note in history.notes["submitted"]:
        if note.act != "submit_saga" or note.run not in outcome.runs or outcome.may_be_forgotten(note.run):
            continue
        top = outcome.runs[note.run]
        below = {
            name: run
            for name, run in outcome.runs.items()
            if any(each is top for each in outcome.lineage(name))
        }
        undoings = [each for each in below.values() if UNDOES_TAG in each.info.tags]
        is_cut = any(
            each.state == "cancelled" or getattr(each.result, "category", "") == "process_lost"
            for each in undoings
        )
        is_repeated = any(
            each.state.value == "ended_success" for run in below.values() for each in run.attempts[:-1]
        )
        if not is_cut and not is_repeated:
            yield top, set(below)


def _held_by(top: Any) -> list[str]:
    return json.loads(bytes(top.result.result.data)) if top.state == "completed" else []


def check_results(outcome: Any, history: History) -> None:
    """The result of a saga names no booking that was released."""
    released = {note.booking for note in history.notes["released"]}
    for top, _ in _sagas(outcome, history):
        if gone := released.intersection(_held_by(top)):
            history.violate("a result has a released booking", sorted(gone), top.info.execution_id)


def check_releases(outcome: Any, history: History) -> None:
    """A booking is in its saga's result, or a failed undoing shows it, or it is released: without faults once."""
    released = Counter(note.booking for note in history.notes["released"])
    submitted = {note.run for note in history.notes["leaves_booking"]}
    undoings = sorted(outcome.runs.values(), key=lambda each: each.info.created_at_ms)
    last_undoing = {each.info.tags.get(UNDOES_TAG): each for each in undoings}

    def may_stay(booking: str) -> bool:
        above = [*outcome.lineage(booking.split(maxsplit=1)[0])]
        is_on_its_own = any(
            run.info.execution_id in submitted and caller.state == "completed"
            for run, caller in pairwise(above)
        )
        ended = (last_undoing.get(each.info.execution_id) for each in above if each.state != "completed")
        is_shown = any(each is not None and each.state == "failed" for each in ended)
        return is_on_its_own or (is_shown and history.counts[booking, "release"] > 0)

    for top, ids in _sagas(outcome, history):
        booked = {note.booking for note in history.notes["booked"] if note.run in ids}
        if twice := [each for each in booked if released[each] > 1 and not history.faults]:
            history.violate("a booking is released twice", sorted(twice), top.info.execution_id)
        if lost := [each for each in booked - {*released, *_held_by(top)} if not may_stay(each)]:
            history.violate("a booking is forgotten", sorted(lost), top.info.execution_id)


CHECKS = [check_results, check_releases]
