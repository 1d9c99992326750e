"""Branches that do like work side by side, so that their events share turns.

Each takes numbered names between its items. If a later start has another order, it gets another branch's result.
"""

from __future__ import annotations

import json
import random

from tests.simulator.branching import Item
from tests.simulator.drawer import (
    FAVOURITES,
    FORMS,
    Drawer,
    Event,
    draw_operation,
    favour,
)

WORK = (
    *("call", "step") * 4,
    *("sleep", "wait", "callback", "inbox", "nested", "stream", "progress", "spend", "give"),
    *("first", "within", "race", "collect", "group", "again", "try"),
)
DISTURBING = ("fail", "delay", "back_off", "idle")
BRANCH = "@"


def draw(seed: str, kinds: list[str]) -> list[Event]:
    chance = random.Random(f"{seed}/pipelines")
    if chance.random() >= 0.25:
        return []
    return [*draw_run(Drawer(chance, kinds, ["step"]), "p0"), *draw_setup(chance)]


def draw_setup(chance: random.Random) -> list[Event]:
    return [{"act": "set_up", "result_bytes": chance.choice([0, 100, 400])}] * (chance.random() < 0.4)


def draw_run(drawer: Drawer, run: str) -> list[Event]:
    chance = drawer.chance
    forms = [json.dumps(_draw_branch(drawer)) for _ in range(2)]
    branches = [
        json.loads(chance.choice(forms).replace(BRANCH, str(at))) for at in range(chance.randint(2, 5))
    ]
    together = chance.choice(favour(["gather", "gather", "group", "collect"]))
    if chance.random() < 0.3:
        items = chance.choice(branches)["items"]
        items.insert(chance.randrange(len(items)), {"do": "fail", "name": "failp", "times": 1, "once": 1})
    plan = [
        {"do": together, "name": f"{together}p", "items": branches},
        {"do": "sleep", "name": "sleep", "seconds": 1},
    ]
    plan += chance.choice(
        [[], [{"do": "fail", "name": "fail"}], [{"do": "fail", "name": "fail", "times": 1}]]
    )
    kind = chance.choice([each for each in drawer.kinds if not each.endswith("threaded")] or ["retried"])
    at = chance.randrange(20)
    moves = [draw_operation(chance, ["revoke", "save_history"]) for _ in range(2)]
    return [
        {"act": "submit", "id": run, "namespace": "default", "t": at, "kind": kind, "plan": plan},
        *({"act": "operate", "run": run, "t": at + chance.uniform(0, 6), "ops": [move]} for move in moves),
    ]


def _draw_branch(drawer: Drawer) -> Item:
    items, work = [], favour([*WORK, *(each for each in FAVOURITES.get() if each in (*DISTURBING, *FORMS))])
    for stage in range(drawer.chance.randint(1, 2)):
        place = f"p.{BRANCH}.{stage}"
        for number, do in enumerate(drawer.chance.choices(work, k=drawer.chance.randint(1, 2))):
            items.append(({"timeout": 1} if do == "wait" else {}) | drawer.item(do, f"{place}.{number}", 1))
        step = {"do": "step", "name": f"step{place}n", "seconds": 0, "unique": 1}
        call = {"do": "call", "name": f"call{place}n", "how": "call", "unnamed": 1, "catch": 0}
        items.append(drawer.chance.choice([step, call | {"kinds": ["simple"], "plans": [[]]}]))
    return {"do": "series", "name": f"seriesp.{BRANCH}", "items": items}
