"""Drawing a scenario from a seed: a list of events, each of them plain data.

Durations are whole seconds, so that much falls due at one instant. Operators often act two at once, and right when
something happens in a run. Each scenario leaves out about half of all tasks, operations and faults, so that the rest
meet more often. An event has its own source of chance: leaving out others changes it as little as possible.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from typing import Any

from tests.simulator.bounds import SMALL
from tests.simulator.clients import ON_NAMESPACES, ON_RUNS
from tests.simulator.cooperating import COOPERATING
from tests.simulator.faults import FAULTS
from tests.simulator.tasks import BUDGET, OPTIONS, PAID, RENAMED, Item

Event = dict[str, Any]

SECONDS, SUBMISSIONS, WIDE = 40, 16, 9
JOINS = ("all", "first", "quorum", "outcomes", "chain", "let_run")
ITEMS = {
    **{"step": 6, "gather": 1, "race": 2, "first": 1, "sleep": 2, "wait": 2, "inbox": 1},
    **{"stream": 1, "spend": 1, "fail": 2, "anew": 1, "call": 5},
    **{"within": 1, "group": 1, "callback": 1, "delay": 1, "progress": 1, "back_off": 1},
    **{"as_completed": 1, "idle": 1, "again": 2, "collect": 1, "finally": 1, "nested": 2, "change": 2},
    **{"poll": 1, "outlast": 1, "background": 1, "pool": 1},
    **dict.fromkeys(COOPERATING, 1),
    **{"try": 3, "threads": 2, "hold": 2},
}
BRANCHING = (
    *("gather", "first", "within", "group", "series", "as_completed", "collect", "finally"),
    *("outlast", "background", "pool", *COOPERATING),
)
FREQUENT = {
    "cancel": 5,
    "rerun": 5,
    "start_over": 3,
    "signal": 6,
    "deadline": 3,
    "block": 2,
    "unblock": 2,
    "revoke": 2,
    "resume_queue": 2,
    "await_result": 3,
    "watch": 3,
    "review": 4,
    "save_history": 5,
}
EXPOSED = {"deploy": [*RENAMED], "canary": ["careful", *RENAMED], "lossy_network": ["paid"]}
"""Tasks that a scenario with such a fault has more of."""
FAULTS_OF_SETUPS = (
    ("versions", "canary", 10),
    ("encrypted", "new_key", 40),
    ("large_from", "payloads_away", 40),
    ("large_from", "payloads_missing", 40),
)
"""A scenario with such a setup has this fault, within so many seconds."""
MOMENTS = ("start", "start", "end", "end", "end", "did", "begin", "returns", "got", "undoing")
"""Notes of a task that an operator's action may follow."""


def draw(seed: str) -> list[Event]:
    chance = random.Random(f"{seed}/scenario")
    kinds = _some(chance, OPTIONS, chance.choice([0.05, 0.2, 0.5]))
    items, operations_on_runs = _some(chance, ITEMS, 0.7), _some(chance, ON_RUNS, 0.6)
    namespaces = ["default"] * 2 + ["other"] * (chance.random() < 0.3)
    faults = _faults(random.Random(f"{seed}/faults"))
    if not any(each["fault"] in ("deploy", "canary") for each in faults):
        items = [each for each in items if each != "change"] or ["step"]
    for fault, exposed in EXPOSED.items():
        if any(each["fault"] == fault for each in faults):
            kinds += exposed * (1 + len(kinds) // 2)
    at_limit = chance.choice(["wait", "wait", "wait", "fail", "ask"])
    kinds += PAID * (at_limit != "wait")
    events: list[Event] = []
    for number in range(SUBMISSIONS):
        drawer = _Drawer(random.Random(f"{seed}/run/{number}"), kinds, items)
        drawer.is_deep = number % 4 == 3
        submission = drawer.submission(number, namespaces)
        events += [submission, *drawer.actions(submission, operations_on_runs)]
    if chance.random() < 0.4:
        events.append(_on_namespace(chance, ["set_schedule"], "default") | {"t": 0})
    if chance.random() < 0.6:
        operations = _some(chance, ON_NAMESPACES, 0.4)
        events += [
            _on_namespace(chance, operations, chance.choice(namespaces)) for _ in range(chance.randint(1, 7))
        ]
    if (weather := chance.random()) < 0.75:
        events += [*faults, *_into_faults(seed, faults, items)]
    elif weather < 0.88:
        events.append({"act": "fault", "fault": "hiccups", "t": 0, "seconds": SECONDS, "x": weather})
    if any(each.get("fault") == "deploy" for each in events):  # old workers hand back an argument that is new
        for each in events:
            if each["act"] == "submit" and not each["kind"].endswith("threaded") and chance.random() < 0.3:
                each["novel"] = 1
    setups = [
        (0.25, {"servers": 1}),  # no other server's writes cover up a lost wake-up
        (0.3, {"versions": True}),
        (0.3, {"embedded": chance.choice([1, 2, 4])}),
        (
            0.2,
            {"result_bytes": chance.choice([0, 100])},
        ),  # larger results of calls are not kept with the steps
        (at_limit != "wait", {"on_hard_limit": at_limit}),
        (0.2, chance.choice([{"per": "tenant"}, {"reset_interval_ms": 10_000}])),
        (0.15, {"encrypted": True}),
        (0.2, {"large_from": chance.choice([8, 100])}),
    ]
    events += [{"act": "set_up", **setup} for share, setup in setups if chance.random() < share]
    if any(each.get("on_hard_limit") == "ask" for each in events):
        events.append(_on_namespace(chance, ["review"], "default"))
    for setup, fault, within_s in FAULTS_OF_SETUPS:
        if any(setup in each for each in events):
            event = {"act": "fault", "fault": fault, "t": chance.randrange(within_s), "x": 0}
            events.append(event | {"seconds": chance.choice([0.2, 3, 8])})
    return [
        *events,
        *_meetings(events),
        *_meetings_with_operators(events),
        *_without_keys(seed, events),
        *_at_scale(seed, kinds, items, operations_on_runs),
        *_stepwise(seed, kinds, items),
        *_redone(seed, kinds, items),
        *_stragglers(seed),
    ]


def _stragglers(seed: str) -> list[Event]:
    """Return faults that let one part lag behind all others, for a whole scenario. They widen the gaps of races."""
    chance = random.Random(f"{seed}/stragglers")
    fault = {"act": "fault", "t": 0, "seconds": SECONDS + 10}
    return [
        fault | {"fault": name, "x": chance.randrange(10**6)}
        for name in ("late_timers", "stray_requests", "stalled_statements")
        if chance.random() < 0.1
    ]


def _at_scale(seed: str, kinds: list[str], items: list[str], operations: list[str]) -> list[Event]:
    """Return the setup of a large installation, and a run with more parts than its small bounds take at once."""
    chance = random.Random(f"{seed}/scale")
    events: list[Event] = [{"act": "set_up", "shared": True}] * (chance.random() < 0.5)
    if chance.random() < 0.12:
        events.append(_on_namespace(chance, ["limit_queue"], "default") | {"t": 0})
    if chance.random() < 0.1:
        overload = {"act": "fault", "fault": "overloaded_store", "seconds": 25}
        events.append(overload | {"t": chance.randrange(20), "x": chance.randrange(10**6)})
    if chance.random() < 0.5:
        return events
    events += [{"act": "set_up", "small": group} for group in _some(chance, SMALL, 0.5)]
    drawer = _Drawer(chance, kinds, items)
    plans = [drawer.plan(2, f"m{member}.")[:1] for member in range(WIDE)]
    wide = {"act": "submit", "id": "w", "namespace": "default", "plan": drawer.plan(2, "")}
    wide |= drawer.maybe(1, t=range(SECONDS), kind=kinds)
    if chance.random() < 0.5:
        wide |= {"act": "submit_workflow", "plans": plans, "join": chance.choice(JOINS)}
    else:
        call = {"do": "call", "name": "callw", "kinds": [chance.choice(kinds)], "plans": plans}
        wide["plan"].insert(0, call | drawer.maybe(1, how=["map", "map", "workflow"], catch=[0, 1]))
    return [*events, wide, *drawer.actions(wide, operations)]


def _stepwise(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a workflow that is built member by member. Some are kept so briefly that a rerun outlasts that."""
    chance = random.Random(f"{seed}/stepwise")
    if chance.random() < 0.5:
        return []
    drawer = _Drawer(chance, kinds, items)
    plans = [drawer.plan(2, f"m{member}.") for member in range(4)]
    built = {"act": "build_workflow", "id": "s", "plans": plans, "kind": "retried"}
    built |= drawer.maybe(1, t=range(SECONDS - 10), x=range(10**6)) | drawer.maybe(
        0.5, kind=["brief"], keep_ms=[5_000]
    )
    operations = ["cancel", "rerun", "start_over", "cancel_workflow", "deadline", "fail", "complete", "read"]
    actions = (
        {
            "act": "operate",
            "run": "s",
            "t": built["t"] + chance.randrange(20),
            "ops": [_operation(chance, operations)],
        }
        | drawer.maybe(0.5, below=range(10**6))
        for _ in range(chance.randrange(5))
    )
    return [built, *actions]


def _redone(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a run that is rerun from a step."""
    items = [each for each in items if each not in ("anew", "change", "fail", "wait")]
    drawer = _Drawer(random.Random(f"{seed}/redone"), kinds, items)
    plans = {"before": drawer.plan(0, ""), "plan": drawer.plan(1, "m0.")}
    plans = json.loads(json.dumps(plans), object_hook=lambda item: {k: item[k] for k in item if k != "undo"})
    return [{"act": "redo", "id": "d", "namespace": "default", "kind": "retried", **plans}]


def _meetings(events: list[Event]) -> list[Event]:
    """Return runs for rare meetings: with missing results, a budget that changes, a deploy, a retry, a slow thread."""
    run = {"act": "submit", "namespace": "default", "kind": "paid", "t": 0}
    refused = {"do": "spend", "name": "spend", "tokens": 1, "seconds": 0, "reserve": BUDGET + 1, "catch": 1}
    stored = {"do": "step", "name": "step" * 30, "seconds": 0}  # its result is large
    failing = {"do": "step", "name": "step", "seconds": 1, "failures": 2}
    found = []
    for each in events:
        if each.get("on_hard_limit") == "fail":
            found.append(run | {"plan": [refused, {"do": "wait", "name": "wait"}]})
        elif each.get("on_hard_limit") == "ask":
            items = [refused | {"unique": 1}, refused | {"name": "spend1", "reserve": 1, "unique": 1}]
            plan = [{"do": "gather", "name": "gather", "items": items}, {"do": "wait", "name": "wait"}]
            found.append(run | {"plan": plan})
        elif each.get("fault") == "payloads_missing":
            plan = [stored, {"do": "sleep", "name": "sleep", "seconds": 1}]
            found.append(run | {"kind": "simple", "plan": plan, "t": max(0, each["t"] - 1)})
        elif each.get("id") == "r3" and '"finally"' in json.dumps(each):
            plan = [{"do": "except", "name": "except", "items": [failing]}]
            found.append(run | {"kind": "retried", "plan": plan})
        elif each.get("id") == "r3" and '"collect"' in json.dumps(each):
            retried = {"name": "step1", "seconds": 2, "failures": 1, "retries": 3, "backoff": 1}
            items = [failing, failing | retried, {"do": "step", "name": "step2", "seconds": 8}]
            plan = [{"do": "collect", "name": "collect", "items": items, "raises": 1}]
            found.append(run | {"kind": "retried", "plan": plan})
        elif each.get("id") == "r3" and '"hold"' in json.dumps(each):
            call = {"do": "call", "how": "call", "catch": 0, "unnamed": 1, "kinds": ["simple"], "plans": [[]]}
            items = [failing, *(call | {"name": f"call{number}"} for number in range(3))]
            found.append(run | {"kind": "retried", "plan": [{"do": "hold", "name": "hold", "items": items}]})
        elif each.get("id") == "r6" and '"spend"' in json.dumps(each):
            paying = {"do": "spend", "name": "paying", "tokens": 1, "seconds": 1}
            items = [paying, {"do": "delay", "name": "delay", "seconds": 1}]
            found.append(run | {"plan": [{"do": "gather", "name": "gather", "items": items}]})
        elif each.get("id") == "r4" and '"blocking"' in json.dumps(each):
            slow = {"seconds": 9, "blocking": 1, "retries": 0, "backoff": 1, "timeout": 2, "undo": "before"}
            found.append(run | {"kind": "simple", "plan": [failing | slow | {"keyed": 1}]})
    for deploy in [each for each in events if each.get("fault") == "deploy"][:1]:
        call = {"do": "call", "name": "call", "how": "call", "catch": 0, "unnamed": 1, "kinds": [*RENAMED]}
        call["plans"] = [[{"do": "sleep", "name": "sleep", "seconds": 8}]]
        plan = [{"do": "gather", "name": "gather", "items": [call, failing]}]
        found.append(run | {"kind": "retried", "plan": plan, "t": max(0, deploy["t"] - 1)})
    return [each | {"id": f"a{number}"} for number, each in enumerate(found)]


def _meetings_with_operators(events: list[Event]) -> list[Event]:
    """Return runs that an operator meets after an outer step, and after the undoing of a step with a key."""
    step = {"do": "step", "name": "step", "seconds": 0}
    slow = step | {"name": "slow", "seconds": 8}
    meetings = {
        "nested": ({"do": "nested", "name": "nested", "items": [step]}, {4: "save_history"}),
        "keyed": (step | {"keyed": 1, "undo": "before"}, {4: "cancel", 20: "rerun"}),
    }
    sample, found = json.dumps([each for each in events if each.get("id") == "r5"]), []
    for name, (item, operations) in meetings.items():
        if f'"{name}"' in sample:
            found.append(
                {"act": "submit", "id": name, "namespace": "default", "kind": "simple", "plan": [item, slow]}
            )
            found += [
                {"act": "operate", "run": name, "t": at, "ops": [{"op": op, "x": 0}]}
                for at, op in operations.items()
            ]
    return found


def _without_keys(seed: str, events: list[Event]) -> list[Event]:
    """Return calls that are under way as a fault begins."""
    chance = random.Random(f"{seed}/keyless")
    faults = [each for each in events if each["act"] == "fault"][:2]
    return [
        {"act": "without_keys", "at": round(each["t"] + chance.uniform(-0.006, 0.003), 4)} for each in faults
    ]


def _into_faults(seed: str, faults: list[Event], items: list[str]) -> list[Event]:
    """Return a call of an exposed task for each of the first faults that have any, made just as the fault begins."""
    events = []
    for number, fault in enumerate([each for each in faults if each["fault"] in EXPOSED][:3]):
        drawer = _Drawer(random.Random(f"{seed}/exposed/{number}"), EXPOSED[fault["fault"]], items)
        call = drawer.item("call", "0", 1)
        if call["kinds"][0] == "paid":
            call["plans"] = [[drawer.item("spend", f"0.{n}", 2) for n in range(3)] for _ in call["plans"]]
        event = {
            "act": "submit",
            "id": f"e{number}",
            "namespace": "default",
            "kind": "retried",
            "plan": [call],
        }
        events.append(event | {"t": max(0, fault["t"] - 0.1)})
    return events


def _names_in(items: list[Item]) -> list[str]:
    return [name for each in items for name in (each["name"], *_names_in(each.get("items", [])))]


def _named(item: Item) -> Item:
    """Return an item without the names that follow from its place in the code."""
    inner = {"items": [*map(_named, item["items"])]} if "items" in item else {}
    return {key: item[key] for key in item if key not in ("unique", "unnamed")} | inner


def _some(chance: random.Random, names: Iterable[str], share: float) -> list[str]:
    return [name for name in names if chance.random() < share] or [chance.choice(list(names))]


def _operation(chance: random.Random, names: list[str]) -> dict[str, Any]:
    (name,) = chance.choices(names, [FREQUENT.get(name, 1) for name in names])
    return {"op": name, "x": chance.randrange(10**6)}


def _on_namespace(chance: random.Random, names: list[str], namespace: str) -> Event:
    operations = [_operation(chance, names) for _ in range(chance.choice([1, 1, 2]))]
    return {"act": "operate", "namespace": namespace, "t": chance.randrange(SECONDS), "ops": operations}


def _faults(chance: random.Random) -> list[Event]:
    names, every_s = _some(chance, FAULTS, chance.choice([0.1, 0.2, 0.5])), chance.choice([2, 5, 10])
    events: list[Event] = []
    at = 0.0
    while (at := at + chance.expovariate(1 / every_s)) < SECONDS:
        events.append(
            {
                "act": "fault",
                "fault": chance.choice(names),
                "t": round(at, chance.choice([0, 3])),
                "seconds": chance.choice([0.2, 1, 3, 8, 12, 25]),
                "x": chance.randrange(10**6),
            }
        )
    return events


class _Drawer:
    """Draws one submission, and the actions of operators on its run."""

    def __init__(self, chance: random.Random, kinds: list[str], items: list[str]) -> None:
        self.chance, self.kinds, self.items = chance, kinds, items
        self.is_deep = False
        """Branches of any kind have further ones, in three levels."""

    def maybe(self, share: float, **fields: Any) -> dict[str, Any]:
        """Return fields, each with one of its choices, or none of them."""
        chosen = {name: self.chance.choice(choices) for name, choices in fields.items()}
        return chosen if self.chance.random() < share else {}

    def submission(self, number: int, namespaces: list[str]) -> Event:
        chance = self.chance
        event = {
            "act": "submit",
            "id": f"r{number}",
            "t": chance.randrange(SECONDS),
            "namespace": chance.choice(namespaces),
            "kind": chance.choice(self.kinds),
            "plan": self.plan(0, ""),
        }
        if event["kind"] in PAID:
            event["plan"].insert(0, self.item("spend", "", 0))
            if chance.random() < 0.6:  # a branch meets the limit
                both = self.item(chance.choice(["collect", *BRANCHING]), "p", 0)
                both["items"][chance.randrange(2)] = self.item("spend", "p.8", 0)
                both["items"][0] = chance.choice([both["items"][0], self.item("spend", "p.9", 0)])
                event["plan"].insert(1, both)
            else:  # the budget changes meanwhile
                event["plan"].insert(1, self.item(chance.choice(["sleep", "wait"]), "p", 0))
        if event["kind"] == "trimmed":
            event["plan"].insert(0, self.item("stream", "", 0))
        if chance.random() < 0.15:
            plans = [self.plan(1, f"m{member}.") for member in range(3)]
            join = chance.choice(JOINS)
            event |= self.maybe(0.3, is_joined=[1])
            event |= self.maybe(0.15 * ("quota" not in OPTIONS[event["kind"]]), quota=["gate"])
            return event | {"act": "submit_workflow", "plans": plans, "join": join}
        event |= self.maybe(0.5, tenant="ab") | self.maybe(0.2, delay=[1, 3, 8])
        event |= self.maybe(0.2, priority=[1, 50]) | self.maybe(0.2, fairness_key="xy")
        if "quota" not in OPTIONS[event["kind"]]:
            event |= self.maybe(0.1, quota=["gate"])
        if "paid" in self.kinds and event["kind"] not in PAID:  # such runs wait in lines
            event |= self.maybe(0.3, budget=["tokens"], estimate=[{"tokens": 1}, {"tokens": 12}])
        if chance.random() < 0.08:
            return event | {"act": "submit_many", "plans": [self.plan(2, "m0."), self.plan(2, "m1.")]}
        return event | self.maybe(0.15, deadline=[2, 5, 10, 20]) | self.maybe(0.1, key=["r0", "r1", "r2"])

    def actions(self, submission: Event, names: list[str]) -> list[Event]:
        chance, events = self.chance, []
        steps = [item["name"] for item in submission["plan"]]
        waits = [name for name in _names_in(submission["plan"]) if name.startswith(("wait", "inbox"))] or [
            "unheard"
        ]
        has_others = "join" in submission or any(
            name.startswith("call") for name in _names_in(submission["plan"])
        )
        for _ in range(chance.randint(0, 4)):
            operations = [
                _operation(chance, names) | {"step": chance.choice(steps), "wait": chance.choice(waits)}
                for _ in range(chance.choice([1, 2, 2, 2, 3]))
            ]
            if chance.random() < 0.25:
                operations = operations[:1] * 2
            event = {"act": "operate", "run": submission["id"], "ops": operations}
            event |= self.maybe(0.4 * has_others, below=range(10**6))
            if chance.random() < 0.6:
                after = (
                    chance.choice([0] * 6 + [1, 2, 3, 5, 8, 10]) + chance.choice([0, 1, 2, 4, 8, 20]) / 2_000
                )
                event |= {"on": chance.choice(MOMENTS), "nth": chance.choice([1, 1, 1, 2, 3]), "after": after}
            else:
                event["t"] = submission["t"] + chance.randint(0, 15)
            events.append(event)
        for wait in (name for name in waits if name.startswith("inbox")):
            messages = [{"op": "signal", "x": chance.randrange(10**6), "wait": wait} for _ in range(2)]
            events.append(
                {"act": "operate", "run": submission["id"], "ops": messages, "t": submission["t"] + 2}
            )
        for wait in (item["name"] for item in submission["plan"] if "signers" in item):
            votes = [{"op": "approve", "x": chance.randrange(10**6), "wait": wait} for _ in range(2)]
            events.append({"act": "operate", "run": submission["id"], "ops": votes, "t": submission["t"] + 2})
        if submission["kind"] == "trimmed" or '"stream' in json.dumps(submission):
            follow = {"op": "follow", "x": chance.randrange(10**6)}
            events.append({"act": "operate", "run": submission["id"], "ops": [follow], "t": submission["t"]})
        return events

    def plan(self, depth: int, prefix: str) -> list[Item]:
        names = [name for name in self.items if name != "call" or depth < 2] or ["step"]
        count = self.chance.randint(1, 4 if depth == 0 else 2)
        chosen = self.chance.choices(names, [ITEMS[name] for name in names], k=count)
        items = [self.item(do, f"{prefix}{index}", depth) for index, do in enumerate(chosen)]
        if self.chance.random() < 0.5 and any(
            "items" in each for each in items
        ):  # their choices are replayed
            items.append({"do": "sleep", "name": f"sleep{prefix}{count}", "seconds": 1})
        return items

    def item(self, do: str, place: str, depth: int) -> Item:
        chance, maybe = self.chance, self.maybe
        item: Item = {"do": do, "name": f"{do}{place}"}
        match do:
            case "anew":
                item |= maybe(0.5, repeats=[1])
            case "step":
                item |= maybe(1, seconds=[0, 0, 0, 1, 1, 2, 3, 5]) | maybe(0.1, blocking=[1])
                item |= maybe(0.4, undo=["before", "after"], local=[0, 1])
                item |= maybe(0.15, failures=[1, 2], catch=[0, 1])
                item |= maybe(0.2, retries=[3], backoff=[1, 3], timeout=[None, 2])
                item |= maybe(
                    0.3 * ("retries" in item), failures=[1, 4, 5], catch=[0, 1]
                )  # 4 use up its tries
                item |= maybe(0.2 * ("failures" in item), leaks=[1])
                item |= maybe(0.03, is_refused=[1], catch=[0, 1, 1])
                item |= maybe(0.15 * ("undo" in item), undo_failures=[1, 2])
                item |= maybe(0.3 * ("undo" not in item), unique=[1])
                item |= maybe(0.3 * ("unique" not in item), keyed=[1])
            case _ if do in BRANCHING:
                inner = ["step"] * 9 + [
                    "nested",
                    "idle",
                    "stream",
                    "progress",
                    "fail",
                    "delay",
                    "back_off",
                    "give",
                ]
                inner += ["wait", "call", "sleep", "callback", "spend", "inbox"] * (depth < 2)
                together = (
                    "collect" if do == "collect" else "gather"
                )  # a caught `gather` leaves a step behind
                inner += ["series", "series", "hold", together, "first", "within"] * (
                    depth == 0 and "." not in place
                )
                if self.is_deep and depth == 0 and place.count(".") < 2:
                    inner += chance.choices([each for each in BRANCHING if each != "gather"], k=12)
                count = 4 if do in ("pool", "window") else 2
                item["items"] = [self.item(chance.choice(inner), f"{place}.{n}", depth) for n in range(count)]
                if do == "background" and chance.random() < 0.5:  # both take numbered names
                    step = {"do": "step", "unique": 1} | maybe(1, seconds=[0, 1])
                    own = [item["items"][1], step | {"name": f"step{place}.3"}]
                    series = {"do": "series", "name": f"series{place}.4", "items": own}
                    item["items"] = [step | {"name": f"step{place}.2"}, series]
                item |= maybe(do in ("first", "within", "outlast", *COOPERATING), timeout=[1, 2, 3])
                item |= maybe(0.5 * (do == "tidy"), by_first=[1])
                item |= maybe(0.5 * (do == "collect"), in_turn=[1])
            case "try":
                inner = self.item(chance.choice([*BRANCHING, "race", "nested"]), f"{place}.0", depth)
                failing = {"do": "step", "name": f"step{place}.1"} | maybe(
                    1, seconds=[0, 1, 2], is_refused=[1]
                )
                inner["items"][chance.randrange(2)] = failing | maybe(0.3, undo=["before"], local=[0])
                item["items"] = [inner]
            case "hold":
                failing = {"do": "step", "name": f"step{place}.0"} | maybe(1, seconds=[0, 1], failures=[1, 2])
                inner = ["step", "sleep", "stream", "gather", *["call"] * 6 * (depth < 2)]
                rest = [_named(self.item(chance.choice(inner), f"{place}.{n}", depth)) for n in (1, 2, 3)]
                same = {"unnamed": 1, "kinds": [chance.choice(self.kinds)]}
                for each in rest:
                    if each.get("how") in ("call", "map") and "undo" not in each:
                        each.update(same)
                item["items"] = [failing, *rest]
            case "threads":
                inner = ["step"] * 6 + ["nested", "spend", "spend", "stream", "progress"]
                item["items"] = [self.item(chance.choice(inner), f"{place}.{n}", depth) for n in range(3)]
                # Only its own thread waits, and threads take numbered names in any order.
                left_out = ("retries", "backoff", "unique")
                item["items"] = [
                    {key: each[key] for key in each if key not in left_out} for each in item["items"]
                ]
            case "give":
                item["value"] = place
            case "poll":
                inner = ["sleep", *["call", "call", "wait"] * (depth < 2)]
                item["items"] = [self.item(chance.choice(inner), f"{place}.0", depth)]
                item["items"][0].pop("undo", None)
                item |= maybe(1, timeout=[1, 2])
            case "nested":
                inner = {"do": "step"} | maybe(1, seconds=[0, 1, 2])
                item["items"] = [
                    inner | {"name": f"step{place}.{n}"} | maybe(0.3, failures=[1], unique=[1])
                    for n in range(2)
                ]
                item |= maybe(0.4, backoff=[0.001, 1], timeout=[None, None, 3]) | maybe(0.3, at_once=[1])
                if chance.random() < 0.4:
                    other = chance.choice(["stream", "stream", "progress", "spend", "step", "step", "nested"])
                    item["items"][chance.randrange(2)] = self.item(other, f"{place}.2", depth)
                elif chance.random() < 0.2 and depth < 2:
                    submit = {
                        "do": "call",
                        "name": f"call{place}.2",
                        "how": "submit",
                        "catch": 0,
                        "plans": [[]],
                    }
                    item["items"][0] = submit | {"kinds": ["simple"]} | maybe(place == "0", unnamed=[1])
                for each in item["items"]:
                    each.pop("local", None)  # a stored step does not register it again
            case "change":
                inner = ["step"] * 4 + ["wait", "call", "sleep", "callback", "nested"] * (depth < 2)
                item["items"] = [
                    _named(self.item(chance.choice(inner), f"{place}.{n}", depth)) for n in range(2)
                ]
                item |= maybe(1, how=["add", "remove", "swap", "join", "split"])
                for each in item["items"]:
                    each.pop("local", None)  # changed code may not find it
            case "again":
                inner = ["step", "nested", *["call", "call", "wait", "sleep", "inbox"] * (depth < 2)]
                item |= {"items": [self.item(chance.choice(inner), f"{place}.0", depth)]}
                item["items"][0].pop("unique", None)
                item |= maybe(1, timeout=[1, 2])
                if item["items"][0]["do"] == "step":
                    item["items"][0] |= maybe(0.5, failures=[1, 2], catch=[0], retries=[3], backoff=[1, 3])
                if item["items"][0]["do"] == "call" and item["timeout"] == 1:
                    item["items"][0]["plans"][0] = []  # it has ended when it is made again
                if (first := item["items"][0]).get("unnamed") and chance.random() < 0.6:
                    plans = [self.plan(depth + 1, f"{place}.1.{n}.") for n in range(len(first["plans"]))]
                    item["items"].append(first | {"name": f"call{place}.1", "plans": plans})
            case "race":
                item["items"] = [
                    {"do": "step", "name": f"race{place}.{n}", "catch": 1}
                    | maybe(1, seconds=[0, 0, 1, 1, 2, 3, 5])
                    for n in range(3)
                ]
                if depth < 2 and chance.random() < 0.3:
                    item["items"][0] = self.item("call", f"{place}.0", depth) | {"catch": 1}
                item |= maybe(1, first=[0, 1]) | maybe(0.6, timeout=[1, 2, 3])
            case "callback":
                item |= maybe(1, seconds=[0, 0, 1, 3], timeout=[2, 10])
            case "sleep" | "delay" | "back_off" | "idle":
                item |= maybe(0.4 * (do == "delay"), for_calls=[1])
                item |= maybe(1, seconds=[1, 2, 3, 5])
            case "wait":
                item |= maybe(0.3, signers=[2]) | maybe(0.5, links=[1]) | maybe(0.6, timeout=[1, 2, 5, 10])
            case "inbox":
                item |= maybe(1, count=[1, 2, 3], timeout=[2, 5, 10])
                item |= maybe(0.3 * ("." not in place), anew=[1])
            case "stream":
                item |= maybe(1, count=[1, 2, 5, 9], flush=[0, 1])
            case "spend":
                item |= maybe(1, tokens=[1, 3, 6, 12], seconds=[0, 1]) | maybe(0.4, reserve=[2, 5, 12])
                item |= maybe(0.5, catch=[1])
                item |= maybe(0.1, tokens=[BUDGET + 1])
                item |= {"unique": 1} if item.get("reserve", 0) > 2 else {}
            case "fail":
                item |= maybe(0.6, times=[1, 2])
            case "call":
                item |= maybe(1, how=["call", "call", "map", "race", "submit", "workflow"], catch=[0, 1])
                count = chance.randint(1, 3) if item["how"] in ("map", "workflow") else 1
                item["kinds"] = chance.choices(self.kinds, k=2 if item["how"] == "race" else 1)
                item["plans"] = [self.plan(depth + 1, f"{place}.{n}.") for n in range(count)]
                item |= maybe(0.3 * (item["how"] == "workflow"), first=[1])
                is_renamed = item["kinds"][0] in RENAMED
                item |= maybe((0.9 if is_renamed else 0.5) * (item["how"] != "submit"), unnamed=[1])
                item |= maybe(
                    0.3 * (item["how"] == "call" and "unnamed" not in item), undo=["after"], seconds=[1]
                )
                if is_renamed:  # so that a deploy finds it under way
                    item["plans"][0].append({"do": "sleep", "name": f"sleep{place}.last", "seconds": 8})
        return item
