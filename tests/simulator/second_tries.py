"""Runs that are cancelled late, undone and rerun. Their first step is then new, and many later ones are stored."""

from __future__ import annotations

import random

from tests.simulator.branching import Item
from tests.simulator.drawer import Drawer, Event


def draw(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    chance = random.Random(f"{seed}/second tries")
    drawer = Drawer(
        chance, kinds, [each for each in items if each not in ("anew", "change", "fail")] or ["step"]
    )
    return [event for run in ("u0", "u1") if chance.random() < 0.2 for event in draw_run(drawer, run)]


def _draw_branch(drawer: Drawer, place: str) -> Item:
    """Return a step and a numbered call. If the step is undone, the rerun comes to the call at another moment."""
    step = (
        {"do": "step", "name": f"step{place}.0"}
        | drawer.maybe(1, seconds=range(3))
        | drawer.maybe(0.5, undo=["after"])
    )
    call = {
        "do": "call",
        "name": f"call{place}.1",
        "unnamed": 1,
        "catch": 0,
        "kinds": ["moved"],
        "plans": [[]],
    }
    return {
        "do": "series",
        "name": f"series{place}",
        "items": [step, call | drawer.maybe(1, how=["call", "map"])],
    }


def draw_run(drawer: Drawer, run: str) -> list[Event]:
    chance, plan = drawer.chance, []
    for part in range(chance.randint(1, 2)):
        deed = {"do": "step", "name": f"stepm{part}.deed"}
        plan.append(deed | drawer.maybe(1, seconds=[0, 1], undo=["before", "after"], local=[0, 1]))
        items = drawer.plan(chance.randint(1, 2), f"m{part}.")[:2]
        plan += [each | ({} if "'undo'" in repr(each) else {"is_kept": 1}) for each in items]
    if chance.random() < 0.5:
        branches = [_draw_branch(drawer, f"m2.{number}") for number in range(3)]
        plan.insert(chance.randrange(2), {"do": "gather", "name": "gatherm2", "items": branches})
    plan += [{"do": "sleep", "name": f"sleep{at}", "seconds": each} for at, each in enumerate((15, 1, 1))]
    at = chance.choice([2, 5, 9, 14])
    return [
        {
            "act": "submit",
            "id": run,
            "namespace": "default",
            "kind": chance.choice(drawer.kinds),
            "plan": plan,
        },
        {"act": "operate", "run": run, "t": at, "ops": [{"op": "cancel", "x": 0}]},
        {"act": "operate", "run": run, "t": at + 2, "ops": [{"op": "rerun", "x": 0}]},
        {
            "act": "operate",
            "run": run,
            "t": at + chance.uniform(2, 16),
            "ops": [{"op": "save_history", "x": 0}],
        },
    ]
