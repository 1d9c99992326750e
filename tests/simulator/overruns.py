"""Work that goes on after its run was cancelled or timed out: runs that have some, and the checks of it."""

from __future__ import annotations

import random
from collections import defaultdict
from itertools import pairwise
from typing import Any

from tests.simulator.attempt_checks import UNHEARD
from tests.simulator.cluster import LEASE_TTL_S
from tests.simulator.drawer import SECONDS, Event
from tests.simulator.history import History
from tests.simulator.limit_checks import find_too_many, lease_span
from tests.simulator.outcome import NEVER, Outcome
from tests.simulator.tasks import MAX_RUNNING, OPTIONS, PAID, Item

KINDS = ("special", "special", "capped", "capped", "threaded", "timed", "isolated", *PAID)


def draw(seed: str, others: list[Event]) -> list[Event]:
    """Return callers with a deed. They are ended while a task below them is in a step that no cancel stops."""
    chance, events = random.Random(f"{seed}/overruns"), []
    kind = chance.choice(KINDS)
    # Later the workers have room, and the budget has none.
    at = chance.choice([0, SECONDS + 5]) * (kind not in PAID)
    has_faults = any(each["act"] == "fault" for each in others)  # they excuse most of the checks
    for number in range(4 * (chance.random() < (0.12 if has_faults else 0.6))):
        run, plan = f"overrun{number}", [_slow_item(chance, kind)]
        for level, called in enumerate([kind, "simple"][: chance.choice([1, 1, 2])]):
            how = chance.choice(["call", "call", "map", "workflow", "submit"])
            call = {"do": "call", "name": f"call{level}", "how": how, "catch": 0, "kinds": [called]}
            plan = [call | {"plans": [plan]}, {"do": "sleep", "name": f"nap{level}", "seconds": 5}]
        plan.insert(0, {"do": "step", "name": "deed", "seconds": 0, "undo": "before"})
        events.append(
            {"act": "submit", "id": run, "namespace": "default", "kind": "simple", "t": at, "plan": plan}
        )
        stop = {"act": "operate", "run": run, "t": at + 1 + number + chance.choice([0, 0.002, 0.5])}
        stop["ops"] = [{"op": chance.choice([*["cancel"] * 4, "deadline", "fail"]), "x": 0}]
        events.append(stop | ({"below": chance.randrange(10**6)} if chance.random() < 0.3 else {}))
    return events + _late_spender(chance) * (chance.random() < (0.15 if has_faults else 0.5))


def _late_spender(chance: random.Random) -> list[Event]:
    """Return a run that is cancelled in a paid step. It gets its share of the budget before all others."""
    plan = [{"do": "spend", "name": "spend", "tokens": 2, "seconds": 2}]
    run = {"act": "submit", "id": "spender", "namespace": "default", "kind": "paid_threaded", "priority": 100}
    cancel = {"act": "operate", "run": "spender", "on": "start", "nth": 1}
    cancel["after"] = chance.choice(
        [1, 2 + chance.randrange(-4, 12) / 1_000]
    )  # in the step, or at its report
    return [run | {"plan": plan}, cancel | {"ops": [{"op": "cancel", "x": 0}]}]


def _slow_item(chance: random.Random, kind: str) -> Item:
    step = {"do": "step", "name": "slow", "seconds": chance.choice([4, 7, 9])}
    if kind in PAID:
        return {"do": "as_completed", "name": "all", "items": [step | {"do": "spend", "tokens": 2}]}
    return chance.choice(
        [
            step | {"blocking": 1},
            step | {"blocking": 1, "retries": 0, "backoff": 1, "timeout": 2},
            {"do": "as_completed", "name": "all", "items": [step]},
        ]
    )


def check_undoings_wait(outcome: Outcome, history: History) -> None:
    """No undo function runs beside a step of its run or of a task below it, while that step's worker is heard."""
    undos, submitted = defaultdict(list), history.submitted_by_tasks(outcome)
    for undo in history.notes["undoing"]:
        undos[undo.run].append(undo)
    for work in history.notes["worked"] if undos else ():
        for run in _with_callers(outcome, work.run, submitted):
            for undo in undos[run]:
                if work.began < undo.t < work.t and _is_heard(history, work.by, work.began, undo.t):
                    history.violate("a run is undone while a step runs", (work, undo), undo.run)


def check_undoings_of_calls_wait(outcome: Outcome, history: History) -> None:
    """A task that has succeeded is undone for a caller, and so not beside a step of that caller."""
    works, submitted = defaultdict(list), history.submitted_by_tasks(outcome)
    for work in history.notes["worked"]:
        works[work.run].append(work)
    rerun = {each.execution_id for each in history.requested("execution.replay")}
    for undo in history.notes["undoing"]:
        line = _with_callers(outcome, undo.run, submitted)
        for below, run in pairwise(line if rerun.isdisjoint(line) else ()):
            if below not in outcome.runs or outcome.runs[below].state != "completed":
                break
            for work in works[run]:
                if work.began < undo.t < work.t and _is_heard(history, work.by, work.began, undo.t):
                    history.violate("a call is undone while a step of its caller runs", (work, undo), run)


def _with_callers(outcome: Outcome, run: str, submitted: set[str]) -> list[str]:
    """Return a run and the ones above that wait for it. An operator may rerun it at any time."""
    found = [run]
    for above in [*outcome.lineage(run)][1:]:
        is_free = found[-1] in submitted and (above.state == "completed" or above.info.replay_count)
        if is_free or outcome.was_rerun(found[-1]):
            break
        found.append(above.info.execution_id)
    return found


def _is_heard(history: History, process: Any, since: float, until: float) -> bool:
    """Whether no fault may have silenced a worker, and no operator has marked it dead."""
    worker = str(process).partition("/")[0]
    marks = (each for each in history.notes["marks_dead"] if each.instance.partition(":")[0] == worker)
    if any(each.t < until for each in marks) or history.had(*UNHEARD, since=since, until=until):
        return False
    return not history.had("failover", since=since - LEASE_TTL_S, until=until)  # it may have lost the lease


def check_limits_count_steps(outcome: Outcome, history: History) -> None:
    """A stopped task counts until its steps have ended: in `max_concurrency`, and for half a lease in its quota."""
    ends = {(note.run, note.start): note for note in history.notes["end"]}
    worked_at = {(note.run, note.epoch): note.t for note in history.notes["worked"]}
    changed = {each.quota_id for each in history.requested("quota.change", "quota.create", "quota.delete")}
    spans = defaultdict(list)
    for note in history.notes["start"] if outcome.is_exact else ():
        if note.is_past or (end := ends.get((note.run, note.start))) is None:
            continue
        until = max(end.t, worked_at.get((note.run, note.epoch), 0) * end.is_stopped)
        start = f"{note.run} {note.start}"
        if cap := OPTIONS.get(note.kind, {}).get("max_concurrency"):
            spans["max_concurrency", str(note.by), cap].append((note.t, until, start))
        elif note.kind in ("capped", "threaded") and outcome.is_calm and f"kind:{note.kind}" not in changed:
            until = min(until, (lease_span(outcome, note) or (0, -NEVER))[1] + LEASE_TTL_S / 2)
            spans[note.kind, note.namespace, MAX_RUNNING[note.kind]].append((note.t, until, start))
    for (name, _, most), of_group in spans.items():
        if found := find_too_many(of_group, most):
            history.violate(f"a task starts beside the steps of stopped ones: {name}", found)


CHECKS = [check for name, check in tuple(globals().items()) if name.startswith("check_")]
