"""Scenarios with many runs of one part, made of a few items, tasks and operations.

A fault that needs four certain things in one run is rare among all items, and frequent among six.
"""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable

from tests.simulator import bursts, pipelines, scenarios, second_tries, successes
from tests.simulator.clients import ON_NAMESPACES, ON_RUNS
from tests.simulator.drawer import FAVOURITES, FORMS, ITEMS, SECONDS, Drawer, Event, draw_operation
from tests.simulator.faults import FAULTS
from tests.simulator.habits import HABITS
from tests.simulator.tasks import OPTIONS, PAID, RENAMED, Item

Part = Callable[[str, list[str], list[str]], list[Event]]
"""Draws from a seed, tasks and items. Most seeds give nothing."""

RUNS = 8
LEAVES = [each for each in ITEMS if each not in (*FORMS, "change")]
TRAITS = (
    *("blocking", "retries", "leaks", "is_refused", "undo_failures", "unique", "keyed", "unnamed", "at_once"),
    *("backoff", "signers", "deadline", "quota", "budget", "below", "is_joined"),
    *("undo", "failures") * 3,
)
"""The first fields of rare choices in `Drawer`."""
TANGLES = (
    ("scope", "scope", "first", "within", "group", "outlast"),
    ("gather", "collect", "collect", "throttle", "as_completed", "pool", "background"),
    ("nested", "nested", "try", "hold", "finally", "call", "inbox"),
)
"""Items that cancel branches, that join them, and that change the course of one."""
LIMITED = ["capped", "tenant", "gated", "rated", "run_rated", "threaded", "special", *PAID]
LASTING = ("late_timers", "stray_requests", "stalled_statements", "echoes", "stutter", "hiccups")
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
    if random.Random(repr(items)).random() < 0.5:
        _fail_one_branch(chance, events[0]["plan"][0]["items"])
    for _ in range(chance.choice([0, 0, 1, 3])):
        operation = draw_operation(chance, ["rerun", "rerun", "cancel"])
        events.append({"act": "operate", "run": "p", "t": chance.uniform(5, 35), "ops": [operation]})
    return events


def _fail_one_branch(chance: random.Random, branches: list[Item]) -> None:
    """Add a step that fails while the others are anywhere in their work, and one that keeps the attempt open."""
    failure = chance.choice([{"is_refused": 1}, {"failures": 1}])
    branches.append({"do": "step", "name": "stepp.f", "seconds": chance.randrange(5)} | failure)
    if chance.random() < 0.7:
        branches.append({"do": "step", "name": "stepp.l", "seconds": chance.choice([3, 5, 7])})


BRANCHED: list[Part] = [*[_ordinary] * 6, *[_pipeline, _pipeline, second_tries.draw] * 2]
PARTS: list[Part] = [
    *BRANCHED,
    *(scenarios.draw_hammered, scenarios.draw_spared, scenarios.draw_revived, scenarios.draw_redone),
    scenarios.draw_stepwise,
    lambda seed, *_: scenarios.draw_sagas(seed),
    lambda seed, *_: scenarios.draw_scripts(seed),
    lambda seed, *_: successes.draw(seed),
]


def draw(seed: str) -> list[Event]:
    return _draw(seed, PARTS, [])


def draw_tangled(seed: str) -> list[Event]:
    """Return runs with branches that are made mostly of items from each of `TANGLES`."""
    chance = random.Random(f"{seed}/tangled")
    events = _draw(seed, BRANCHED, [chance.choice(each) for each in TANGLES])
    return json.loads(json.dumps(events), object_hook=lambda item: _branch_inside(chance, item))


def _branch_inside(chance: random.Random, item: Item) -> Item:
    """Give some steps two branches of numbered steps. The order of their results and failures decides the numbers."""
    if (
        item.get("do") != "nested"
        or any(each["do"] != "step" for each in item["items"])
        or chance.random() < 0.5
    ):
        return item
    branches = []
    for step in item["items"]:
        before = (
            {
                "do": "step",
                "name": f"{step['name']}.{n}",
                "seconds": chance.choice([0, 0.3, 0.7]),
                "unique": 1,
            }
            | chance.choice([{}, {}, {"failures": 1, "catch": 1}])
            for n in range(2)
        )
        branches.append({"do": "series", "name": f"series{step['name']}", "items": [*before, step]})
    return item | {"items": branches, "at_once": 1}


def _draw(seed: str, parts: list[Part], added: list[str]) -> list[Event]:
    chance = random.Random(f"{seed}/narrow")
    part, kinds = chance.choice(parts), ["retried", *chance.sample(list(OPTIONS), chance.randrange(3))]
    items = ["step", *added, *chance.sample(FORMS, chance.randint(1, 3 - bool(added)))]
    items += chance.sample(HABITS, chance.randrange(2))
    items += chance.sample(LEAVES, chance.randint(1, 3))
    items += [each for each in ("call", "collect") if chance.random() < 0.3]
    events = [{"act": "set_up", **each} for each in SETUPS if chance.random() < 0.2]
    if "spend" in items:
        kinds += PAID
        events.append({"act": "set_up", "on_hard_limit": chance.choice(["wait", "fail"])})
    trouble = _trouble(seed, chance)
    if any(each.get("fault") == "deploy" for each in trouble):
        items, kinds = [*items, "change"], [*kinds, *RENAMED]
    if is_crowded := part is _ordinary and chance.random() < 0.4:
        kinds = chance.sample(LIMITED, 2)
    runs = _runs(part, seed, kinds, items, RUNS * (1 + is_crowded))
    if chance.random() < 0.7:  # the other branches go on after a failure that ends the attempt
        runs = json.loads(json.dumps(runs).replace('"do": "collect"', '"do": "collect", "raises": 1'))
    return scenarios.vary(seed, [*events, *runs, *trouble])


def _runs(part: Part, seed: str, kinds: list[str], items: list[str], count: int) -> list[Event]:
    FAVOURITES.set([*items, *random.Random(f"{seed}/traits").sample(TRAITS, 4)])
    drawn = filter(None, (part(f"{seed}.{number}", kinds, items) for number in itertools.count()))
    events: list[Event] = []
    while sum("id" in each for each in events) < count:
        suffix = f"-{len(events)}"
        events += [
            each | {key: each[key] + suffix for key in each.keys() & {"id", "run"}} for each in next(drawn)
        ]
    FAVOURITES.set(())
    return events


def _trouble(seed: str, chance: random.Random) -> list[Event]:
    """Return nothing, or one kind of trouble many times."""
    whole = {"act": "fault", "t": 0, "seconds": SECONDS + 10, "x": chance.randrange(10**6)}
    match chance.randrange(10):
        case 0:
            return bursts.draw_faults(chance)
        case 1:
            return scenarios.repeat_fault(seed, chance.choice(sorted(FAULTS.keys() - bursts.OF_SETUPS)))
        case 2:
            return scenarios.repeat_fault(seed, "deploy")
        case 3:
            return [whole | {"fault": chance.choice(LASTING)}]
        case 4:
            return [whole | {"fault": "ambush"}]
        case 5:
            return [whole | {"act": "lurk"}]
        case 6:
            names = chance.sample(ON_NAMESPACES, 3)
            return [scenarios.draw_on_namespace(chance, names, "default") for _ in range(16)]
    return []
