"""Tasks that book things and release them, at any depth of calls. Each booking has an id, and results carry the ids up.

So the checks need no model of reruns and undoings: a result names no released booking, and no booking is forgotten.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import random
import re
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from typing import Any

from flowfabric import App, Client, Context, PermanentError, StepFailed
from flowfabric.contract import limits
from flowfabric.contract.relations import UNDOES_TAG
from flowfabric.contract.states import PublicState
from flowfabric.contract.step import UNDOER
from flowfabric.worker.members import read_members
from tests.simulator import chats
from tests.simulator.history import History
from tests.simulator.loop import pause
from tests.simulator.persisting import try_once

LOOPED = "looped_saga"
"""Only loops call it, so that each of its calls has a registration."""
OPTIONS: dict[str, dict[str, Any]] = {
    "saga": {},
    "brief_saga": {"keep": "1s"},
    "timed_saga": {"timeout": "2s"},
    "isolated_saga": {"process": True},
    LOOPED: {},
}
KINDS = [kind for kind in OPTIONS if kind != LOOPED]
CALLS = ("call", "call", "call", "caught", "map", "outcomes", "workflow", "race", "submit")
BOOKINGS = ("book", "book", "keyed", "keyed", "local", "inner", "retried", "pair", "bundle")
IN_TURN = ("anew", "anew", "loop", "unique")
"""Of these, only a loop may be in a branch."""
IN_VAIN = ("first", "fallback", "limited", "cleanup")
OF_TWO = ("both", "group", *IN_VAIN)
MOVES = (
    *("cancel", "rerun", "rerun") * 3,
    "rerun_undoing",
    "rerun_undoings",
    "rerun_undoings",
    "interrupt_undoing",
    "rerun_from",
)
REFUSAL = "it cannot be released"

Hop = dict[str, Any]


def draw_plan(chance: random.Random, place: str, depth: int = 0) -> list[Hop]:
    hops = chance.choices([*_hops(depth), *IN_TURN, *OF_TWO, "both"], k=chance.randint(1, 3))
    return [_draw_hop(chance, do, f"{place}.{number}", depth) for number, do in enumerate(hops)]


def _hops(depth: int) -> list[str]:
    return [*BOOKINGS, "sleep", "fail", "fail", *(CALLS if depth < 2 else ())]


def _draw_hop(chance: random.Random, do: str, place: str, depth: int) -> Hop:
    """Return a hop. Its name is its place in the whole saga, and has an `r` where its work may be in vain."""
    hop = {"do": do, "name": place} | ({"long": True} if chance.random() < 0.1 else {})
    if do in OF_TWO:
        place += "r" * (do in IN_VAIN)
        ways = BOOKINGS if do == "limited" else [*_hops(depth), "loop"]
        return hop | {"hops": [_draw_hop(chance, chance.choice(ways), place + n, depth) for n in "ab"]}
    if do == "bundle":
        ways = ("book", "book", chance.choice(["book", "keyed", "retried", "pair", "inner", "bundle"]))
        return hop | {
            "hops": [_draw_hop(chance, way, place + n, depth) for way, n in zip(ways, "pqs", strict=True)]
        }
    if do in ("loop", "pair"):
        return hop | {"hops": [_draw_hop(chance, "book", place + n, depth) for n in "pq"]}
    if do in CALLS:
        plans = [draw_plan(chance, place + "r" * (do == "race") + n, depth + 1) for n in "xy"]
        # A caller cannot release the bookings of losers.
        is_own = do in ("call", "map", "workflow") and chance.random() < 0.3
        is_own &= not re.search(f'"(race|{"|".join(IN_VAIN)})"', json.dumps(plans))
        return hop | {
            "plans": plans,
            "kind": chance.choice([*KINDS, "saga", "saga"]),
            "own": is_own,
            "refusals": chance.choice([0, 0, 1]),
            "numbered": not is_own and do != "submit" and chance.random() < 0.6,
        }
    return hop | {"seconds": chance.choice([0, 0, 1]), "refusals": chance.choice([0, 0, 0, 1, 2])}


def draw_moves(chance: random.Random) -> list[Any]:
    """Return the moves of an operator, each after a pause."""
    moves = ["cancel", *chance.choices(MOVES, k=chance.randint(1, 8))]
    return [[chance.choice([0.001, 1, 2, 4, 8]), move] for move in moves]


def draw_lives(chance: random.Random, run: str) -> dict[str, Any]:
    """Return the plan and moves of a saga with several lives, which is cancelled and rerun again and again."""
    hops = chance.choices([*_hops(0), *IN_TURN, *["anew"] * 8], k=chance.randint(3, 7))
    plan = [_draw_hop(chance, do, f"{run}.{number}", 1) for number, do in enumerate(hops)]
    moves = []
    for _ in range(chance.randint(2, 4)):
        moves.append([chance.choice([0.5, 1, 2, 4]), "cancel"])
        again = chance.choices([*["rerun"] * 6, "rerun_undoing", "rerun_from"], k=chance.randint(1, 2))
        moves += [[chance.choice([2, 4, 11]), move] for move in again]
    return {
        "id": run,
        "plan": [*plan, {"do": "sleep", "name": "last", "refusals": 3}],
        "moves": moves,
        "mail": [],
    }


async def operate(client: Client, run: Any, moves: list[Any]) -> None:
    for number, (seconds, move) in enumerate(moves):
        await pause(seconds)
        found = await try_once(run.describe())
        if found is None or found.public_state is PublicState.COMPLETED:
            continue
        if move == "rerun_from" and (steps := await try_once(run.steps())):
            await try_once(run.rerun(from_step=steps[number % len(steps)].name))
        elif move in ("cancel", "rerun"):
            await try_once(getattr(run, move)())
        elif move == "rerun_undoing" and found.undoing and found.undoing.public_state is PublicState.FAILED:
            await try_once(client.run(found.undoing.execution_id).rerun())
        elif move == "rerun_undoings":
            await _rerun_undoings(client, run.id)
        elif move == "interrupt_undoing" and await try_once(run.cancel()):
            await _interrupt_undoing(client, run, 0.02 * number)


async def _rerun_undoings(client: Client, run: str) -> None:
    """Rerun all failed undoings at any depth, also earlier ones, and whatever their runs do by now."""
    for member in await try_once(read_members(client.stores, run)) or ():
        info = member.execution
        if member.name != UNDOER:
            await _rerun_undoings(client, info.execution_id)
        elif info.public_state is PublicState.FAILED:
            await try_once(client.run(info.execution_id).rerun())


async def _interrupt_undoing(client: Client, run: Any, after_s: float) -> None:
    """Cancel an undoing and rerun it, as the manual says."""
    await pause(after_s)
    found = await try_once(run.describe())
    if found and found.undoing and found.undoing.execution_id:
        undoing = client.run(found.undoing.execution_id)
        if await try_once(undoing.cancel()):
            History.current.note("interrupts", run.id)
            await pause(0.5)
            await try_once(undoing.rerun())


async def book(run: str, hop: Hop, key: str = "") -> str:
    """Book something. With a key the service books once, and not after a release."""
    history = History.current
    await pause(hop["seconds"])
    number = history.count(run, hop["name"])
    if hop["do"] == "retried" and number % 2:
        raise ConnectionError("no answer")
    booking = f"{run} {hop['name']} {key or number}"
    history.note("books", run, booking=booking)
    if key and not history.counts[booking, "released"]:
        history.note("booked", run, booking=booking)
    return booking


async def release(bookings: list[str], refusals: int = 0) -> None:
    history = History.current
    for booking in bookings:
        history.note("releasing", booking.split()[0], booking=booking)
    if min([history.count(booking, "release") for booking in bookings], default=math.inf) <= refusals:
        raise PermanentError(REFUSAL)
    for booking in bookings:
        history.count(booking, "released")
        history.note("released", booking.split()[0], booking=booking)


async def _fail_once(run: str, hop: Hop) -> None:
    if History.current.count(run, hop["name"]) == 1:
        raise (PermanentError if hop["seconds"] else ConnectionError)("not yet")


def add_tasks(app: App, version: int) -> None:
    """Add the tasks. Version 2 has renamed the steps that book."""

    async def saga(ctx: Context, plan: list[Hop], held: tuple[str, ...] = ()) -> list[str]:
        History.current.note("saga", ctx.execution_id, version=version)
        for number, hop in enumerate(plan):
            if hop["do"] == "anew":
                History.current.note("relays_anew", ctx.execution_id)
                await ctx.begin_anew(plan=plan[number + 1 :], held=held)
            held += (*await _hop(app, ctx, _named(hop, f"s{number}", version)),)
        return [*held]

    for kind, options in OPTIONS.items():
        app.task(saga, name=kind, retries=2, backoff="1s", **options)


async def _hop(app: App, ctx: Context, hop: Hop) -> list[str]:
    """Return the bookings that a hop adds."""
    name, run = hop["step"], ctx.execution_id
    a, b = (
        [partial(_hop, app, ctx, _below(hop, n)) for n in range(2)] if hop["do"] in OF_TWO else (None, None)
    )
    match hop["do"]:
        case "sleep":
            await ctx.sleep(name, 1 + 3 * hop["refusals"])
            return []
        case "fail":
            return await ctx.step(name, _fail_once, run, hop) or []
        case chats.MAIL:
            return await chats.take(ctx, hop, partial(_book, ctx, _below(hop, 0)))
        case "both":
            first, second = await asyncio.gather(a(), b())
            return first + second
        case "group":
            async with asyncio.TaskGroup() as group:
                branches = group.create_task(a()), group.create_task(b())
            return [booking for each in branches for booking in each.result()]
        case "first":
            return (await ctx.first(hop["short"], a=a(), b=b()))[1]
        case "fallback":
            with contextlib.suppress(StepFailed):
                return await a()
            return await b()
        case "limited":
            with contextlib.suppress(TimeoutError):
                return await asyncio.wait_for(a(), 0.5)
            return await b()
        case "cleanup":
            try:
                return await a()
            except StepFailed:
                await b()
                raise
        case "inner":
            return await ctx.step(name, _book, ctx, hop | {"step": f"{name}i"})
        case "unique":
            return await _book(ctx, hop | {"step": ctx.unique_name("booking"), "version": 1})
        case "pair":
            bookings = await ctx.step(name, _book_all, run, hop["hops"])
            for each, booking in zip(hop["hops"], bookings, strict=True):
                await _register(ctx, name, booking, release, [booking], each["refusals"])
            return bookings
        case "bundle":
            bookings = await ctx.step(name, _book_in_steps, app, ctx, hop)
            await _register(ctx, name, bookings[0], release, bookings[:2], hop["hops"][0]["refusals"])
            return bookings
        case "loop":
            bookings = []
            for each in hop["hops"]:
                bookings += await ctx.call(app.tasks[LOOPED], [each])
                await ctx.undo(LOOPED, release, bookings[-1:], each["refusals"])
            return bookings
        case "keyed":
            own, former = _names(hop)
            key = await ctx.step_key(own, **former)
            await ctx.undo(own, release, [f"{run} {hop['name']} {key}"], hop["refusals"], **former)
            return [await ctx.step(own, book, run, hop, key, **former)]
    if "plans" not in hop:
        return await _book(ctx, hop)
    bookings = await _call(app, ctx, hop)
    if hop.get("own"):
        await ctx.undo(
            "map:" * (hop["do"] == "map") + hop["short"], release, bookings, hop.get("refusals", 0)
        )
    return bookings


def _named(hop: Hop, short: str, version: int) -> Hop:
    """Add the name of its step, which other lives and tasks have too. A long one is nearly the longest possible."""
    step = short.ljust(limits.WAITPOINT_KEY_BYTES_MAX - 16, "_") if hop.get("long") else short
    return hop | {"short": short, "step": step, "version": version}


def _below(hop: Hop, number: int) -> Hop:
    return _named(hop["hops"][number], hop["short"] + "abc"[number], hop["version"])


def _names(hop: Hop) -> tuple[str, dict[str, str]]:
    return (hop["step"], {}) if hop["version"] == 1 else (f"{hop['step']}-new", {"formerly": hop["step"]})


async def _book(ctx: Context, hop: Hop) -> list[str]:
    async def local() -> None:
        await release([booking], hop["refusals"])

    (name, former), steps = _names(hop), ctx.using(retries=2, backoff="1s") if hop["do"] == "retried" else ctx
    booking = await steps.step(name, book, ctx.execution_id, hop, **former)
    how = (local,) if hop["do"] == "local" else (release, [booking], hop["refusals"])
    await _register(ctx, name, booking, *how, **former)
    return [booking]


async def _book_all(run: str, hops: list[Hop]) -> list[str]:
    return [await book(run, hop) for hop in hops]


async def _book_in_steps(app: App, ctx: Context, hop: Hop) -> list[str]:
    """Book in an inner step and outside of one, both for the outer undo function. The third part has its own."""
    inner, direct, own = (_below(hop, number) for number in range(3))
    first = await ctx.step(inner["step"], book, ctx.execution_id, inner)
    return [first, await book(ctx.execution_id, direct), *await _hop(app, ctx, own)]


async def _register(ctx: Context, name: str, booking: str, *how: Any, **former: str) -> None:
    await ctx.undo(name, *how, **former)
    if not ctx._run.is_past:
        History.current.note("booked", ctx.execution_id, booking=booking)


async def _call(app: App, ctx: Context, hop: Hop) -> list[str]:
    task, plans, name = app.tasks[hop["kind"]], hop["plans"], "workflow"
    if not hop.get("numbered"):
        task, name = task.using(name=hop["short"]), hop["short"]
    match hop["do"]:
        case "map" | "outcomes":
            found = await ctx.map(task, plans, return_exceptions=hop["do"] == "outcomes")
            return [booking for each in found if not isinstance(each, StepFailed) for booking in each]
        case "workflow":
            flow = app.workflow(name)
            first = flow.add(task.using(name="first"), plans[0])
            return await ctx.call(flow.add(task.using(name="second"), plans[1], first.result))
        case "race":
            flow = app.workflow(name)
            return await ctx.call(
                flow.first([flow.add(task.using(name=n), each) for n, each in zip("xy", plans, strict=True)])
            )
        case "submit":
            submitted = await ctx.submit(task, plans[0])
            if not ctx._run.is_past:
                History.current.note("submits", ctx.execution_id, name=hop["name"], task=submitted.id)
            return []
        case "caught":
            with contextlib.suppress(StepFailed):
                return await ctx.call(task, plans[0])
            return []
    return await ctx.call(task, plans[0])


def _sagas(outcome: Any, history: History) -> Iterator[tuple[Any, set[str]]]:
    """Yield each saga with the ids below it, except after the rerun of a success, a rollback or a cut-off undoing."""
    cancelled = {each.execution_id for each in history.requested("execution.cancel")}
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
            (each.state == "cancelled" and each.info.execution_id in cancelled)
            or getattr(each.result, "category", "") == "process_lost"
            for each in undoings
        )
        is_repeated = any(
            each.state.value == "ended_success"
            for run in below.values()
            # A rerun may be cancelled before its first attempt.
            for each in (run.attempts if run.state != "completed" else run.attempts[:-1])
        )
        versions = [each.version for each in history.notes["saga"] if each.run in below]
        if not is_cut and not is_repeated and versions == sorted(versions):
            yield top, set(below)


def _held_by(top: Any) -> list[str]:
    return json.loads(bytes(top.result.result.data)) if top.state == "completed" else []


def check_results(outcome: Any, history: History) -> None:
    """The result of a saga names no booking that was released, and has its messages."""
    released = {note.booking for note in history.notes["released"]}
    for top, _ in _sagas(outcome, history):
        chats.check(top.info.execution_id, _held_by(top), history)
        if gone := released.intersection(_held_by(top)):
            history.violate("a result has a released booking", sorted(gone), top.info.execution_id)


def check_releases(outcome: Any, history: History) -> None:
    """A booking is in its saga's result, or a failed undoing shows it, or it is released: without faults once."""
    released = Counter(note.booking for note in history.notes["released"])
    submitted = history.submitted_by_tasks(outcome)
    from_steps = {each.execution_id for each in history.requested("execution.replay") if each.from_step}
    by_hand = {each.execution_id for each in history.requested("execution.replay")}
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
        # An operator who reruns from a step has its work done again, undone or not.
        is_shown |= any(each.info.execution_id in from_steps for each in above)
        is_loser = "r" in booking.split()[1] and above[-1].state == "completed"
        is_rerun = any(each.info.execution_id in by_hand for each in above[:-1])
        is_on_its_own |= is_rerun and above[-1].state == "completed"  # its caller has gone on without it
        return is_on_its_own or is_loser or (is_shown and history.counts[booking, "release"] > 0)

    for top, ids in _sagas(outcome, history):
        booked = {note.booking for note in history.notes["booked"] if note.run in ids}
        is_calm = (not history.faults or all(map(outcome.has_undone_in_one_go, ids))) and not history.counts[
            top.info.execution_id, "note interrupts"
        ]
        if twice := [each for each in booked if released[each] > 1 and is_calm]:
            history.violate("a booking is released twice", sorted(twice), top.info.execution_id)
        held = {*_held_by(top)}
        if top.info.kind == "workflow":  # a cancel may overtake the end of its member, which then stays
            members = (outcome.runs[each] for each in ids)
            sagas = (each for each in members if each.info.flow_id == top.info.execution_id)
            held.update(booking for each in sagas for booking in _held_by(each))
        if lost := [each for each in booked - {*released, *held} if not may_stay(each)]:
            history.violate("a booking is forgotten", sorted(lost), top.info.execution_id)


def check_paid_twice(outcome: Any, history: History) -> None:
    """Nothing is booked again before its earlier booking is released, or that is refused."""
    by_hand = {each.execution_id for each in history.requested("execution.replay")}
    on_their_own = history.submitted_by_tasks(outcome)
    tried_at = {note.booking: note.t for note in reversed(history.notes["releasing"])}
    for top, ids in _sagas(outcome, history):
        last: dict[str, str] = {}
        # A frozen worker notes its booking late.
        for note in (
            each
            for each in history.notes["booked"]
            if each.run in ids and each.t <= tried_at.get(each.booking, math.inf)
        ):
            place = note.booking.split()[1]
            before, last[place] = last.get(place, note.booking), note.booking
            above, above_later = (
                {each.info.execution_id for each in outcome.lineage(run) if each is not top}
                for run in (before.split()[0], note.run)
            )
            is_own = before != note.booking and above.isdisjoint(by_hand | on_their_own)
            is_own &= above_later.isdisjoint(by_hand)  # an operator may rerun a call that was replaced
            if is_own and tried_at.get(before, math.inf) > note.t:
                history.violate("a booking is made twice", (before, note), top.info.execution_id)


def check_submits(outcome: Any, history: History) -> None:
    """A submitted task does not stay cancelled for the end of a submitter that has succeeded since."""
    on_other_ways = {note.run for note in history.notes["relays_anew"]}
    on_other_ways |= {each.execution_id for each in history.requested("execution.replay") if each.from_step}
    # A rerun comes to a fallback or cleanup only if the hop before it fails again.
    last = {(each.run, each.name): each.task for each in history.notes["submits"] if each.name[-2:] != "rb"}
    for _, ids in _sagas(outcome, history):
        for (run, _name), task in last.items():
            if run in ids - on_other_ways and task in ids and outcome.runs[run].state == "completed":
                ended = outcome.runs[task]
                if ended.state == "cancelled" and ended.lease_events[-1].actor == "flow_cascade":
                    history.violate("a submitted task is lost", task, run)


CHECKS = [check_results, check_releases, check_paid_twice, check_submits]
