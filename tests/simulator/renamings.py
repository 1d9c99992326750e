"""Runs whose next version renames one step without `formerly`, at any depth. Paying twice must not be silent."""

from __future__ import annotations

import json
import random
from typing import Any

from flowfabric.worker.journal import FAILED
from tests.simulator.drawer import BRANCHING, Drawer, Event
from tests.simulator.history import History
from tests.simulator.outcome import Outcome
from tests.simulator.reviewing import QUESTION
from tests.simulator.tasks import NEW_NAME, Item

LEFT_OUT = ("unique", "unnamed", "local")
"""Changed code may number its steps and calls otherwise, and may not find a local undo function."""
LEFT_BEHIND = "had not ended when the task returned"


def draw(seed: str, others: list[Event], items: list[str]) -> list[Event]:
    """Return runs that begin before the scenario's first deploy, and start again after it."""
    chance, events = random.Random(f"{seed}/renamings"), []
    drawer = Drawer(chance, ["simple"], items)
    deploys = [each["t"] for each in others if each.get("fault") == "deploy"]
    for number in range(3 * bool(deploys)):
        drawer.is_deep = number == 2
        drawn = [
            drawer.item(chance.choice([*BRANCHING, "race", "try", "step"]), f"n{n}", 0) for n in range(2)
        ]
        inner = json.loads(
            json.dumps(drawn), object_hook=lambda item: {k: item[k] for k in item if k not in LEFT_OUT}
        )
        if steps := _steps_in(inner):
            chance.choice(steps)["is_renamed"] = 1
        plan = [{"do": "change", "name": "change", "how": "rename", "items": inner}]
        at = max(0, deploys[0] - 4) if number == 1 else 0
        plan.append({"do": "sleep", "name": "nap", "seconds": deploys[0] - at + 15})
        run = {"act": "submit", "id": f"changed{number}", "namespace": "default", "plan": plan}
        events.append(run | {"kind": chance.choice(["retried", "careful"]), "t": at, "priority": 100})
    if deploys:
        step = {"do": "step", "name": "step", "seconds": 0}
        change = {"do": "change", "name": "change", "how": "rename"}
        change["items"] = [step | {"is_renamed": 1}, step | {"name": "other"}]
        plan = [change, {"do": "sleep", "name": "nap", "seconds": deploys[0] + 15}]
        events.append(run | {"id": "renamed", "kind": "retried", "t": 0, "priority": 100, "plan": plan})
    return events


def _steps_in(items: list[Item]) -> list[Item]:
    below = (step for each in items if each["do"] != "nested" for step in _steps_in(each.get("items", [])))
    return [*(each for each in items if each["do"] == "step"), *below]


def check_renamings(outcome: Outcome, history: History) -> None:
    """A start that has done a stored step again under a new name warns of that, or has asked before."""
    stored = {
        (call.command.execution_id, step.name.partition(": try")[0] + NEW_NAME)
        for call in history.called("step.store")
        for step in call.command.steps
        if call.is_ok and step.outcome == "done"
    }
    questions = (each for each in history.requested("suspension.create_waitpoint") if QUESTION in each.key)
    noticed = {each.execution_id for each in questions}
    ended = {(note.run, note.epoch) for note in history.notes["end"] if not note.by.is_dead}
    for note in history.notes["did"]:
        if (note.run, note.name) in stored and (note.run, note.epoch) in ended and note.run not in noticed:
            lines = [line for line in history.warnings if note.run in line]
            # A branch that the task has left behind can begin its step in the round in which the task returns.
            is_warned = any(
                " is new, " in line or (note.name in line and LEFT_BEHIND in line) for line in lines
            )
            if not is_warned and outcome.is_one_story(note.run) and not _may_be_a_reaction(history, note):
                history.violate("a renamed step is paid twice in silence", note, note.run)


def _may_be_a_reaction(history: History, renamed: Any) -> bool:
    """Whether the former step began in an `except` block, or after an event that a failed attempt has forgotten."""
    name = renamed.name.removesuffix(NEW_NAME)
    began = max(each.t for each in history.notes["begin"] if (each.run, each.name) == (renamed.run, name))
    writes = [
        (at, each)
        for at, op, each in history.requests
        if op == "step.store" and each.execution_id == renamed.run
    ]
    forgotten = {one: each.fence.lease_epoch for _, each in writes for one in each.forget}
    for at, write in writes:
        for step in write.steps:
            if step.name.startswith(FAILED) and name.encode() in step.payload.data:
                return True
            # A later start does not know when that event came.
            if step.name in forgotten and (
                at < began + 0.5 or write.fence.lease_epoch < forgotten[step.name]
            ):
                return True
    return False


CHECKS = [check_renamings]
