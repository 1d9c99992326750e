"""Scenarios with many runs of one part, made of a few items, tasks and operations.

A fault that needs four certain things in one run is rare among all items, and frequent among six.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

from tests.simulator import bursts, pipelines, scenarios, second_tries, successes
from tests.simulator.clients import ON_RUNS
from tests.simulator.drawer import BRANCHING, FAVOURITES, ITEMS, Drawer, Event, draw_operation
from tests.simulator.tasks import OPTIONS

Part = Callable[[str, list[str], list[str]], list[Event]]
"""Draws from a seed, tasks and items. Most seeds give nothing."""

RUNS = 8
FORMS = [each for each in ITEMS if each in (*BRANCHING, "try", "hold", "again", "poll", "race", "threads")]
LEAVES = [each for each in ITEMS if each not in (*FORMS, "change")]
SETUPS = ({"shared": True}, {"embedded": 2}, {"result_bytes": 0}, {"large_from": 8}, {"servers": 1})


def _ordinary(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    drawer = Drawer(random.Random(seed), kinds, items)
    drawer.is_deep = drawer.chance.random() < 0.5
    submission = drawer.submission(0, ["default"])
    submission.pop("key", None)
    operations = random.Random(repr(items)).sample(ON_RUNS, 2)
    return [submission, *drawer.actions(submission, ["rerun", "cancel", *operations])]


def _pipeline(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    chance = random.Random(seed)
    events = pipelines.draw_run(Drawer(chance, kinds, items), "p")
    for _ in range(chance.choice([0, 0, 1, 3])):
        operation = draw_operation(chance, ["rerun", "rerun", "cancel"])
        events.append({"act": "operate", "run": "p", "t": chance.uniform(5, 35), "ops": [operation]})
    return events


PARTS: list[Part] = [
    *[_ordinary] * 4,
    *[_pipeline, second_tries.draw] * 2,
    *(scenarios.draw_hammered, scenarios.draw_spared, scenarios.draw_revived, scenarios.draw_redone),
    scenarios.draw_stepwise,
    lambda seed, *_: scenarios.draw_sagas(seed),
    lambda seed, *_: successes.draw(seed),
]


def draw(seed: str) -> list[Event]:
    chance = random.Random(f"{seed}/narrow")
    part, kinds = chance.choice(PARTS), ["retried", *chance.sample(list(OPTIONS), chance.randrange(3))]
    items = [
        "step",
        *chance.sample(FORMS, chance.randint(1, 3)),
        *chance.sample(LEAVES, chance.randint(1, 3)),
    ]
    items += ["call"] * (chance.random() < 0.3)
    FAVOURITES.set(items)
    drawn = filter(None, (part(f"{seed}.{number}", kinds, items) for number in itertools.count()))
    events: list[Event] = []
    while sum("id" in each for each in events) < RUNS:
        suffix = f"-{len(events)}"
        events += [
            each | {key: each[key] + suffix for key in each.keys() & {"id", "run"}} for each in next(drawn)
        ]
    FAVOURITES.set(())
    events += [{"act": "set_up", **each} for each in SETUPS if chance.random() < 0.2]
    if "spend" in items and chance.random() < 0.5:
        events.append({"act": "set_up", "on_hard_limit": "fail"})
    return scenarios.vary(seed, events + (bursts.draw_faults(chance) if chance.random() < 0.25 else []))
