"""Drawing one submission: the plan of its task, and the actions of operators on its run."""

from __future__ import annotations

import json
import random
import zlib
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

from tests.simulator.cooperating import COOPERATING
from tests.simulator.habits import HABITS
from tests.simulator.tasks import BUDGET, OPTIONS, PAID, RENAMED, Item

Event = dict[str, Any]

SECONDS = 40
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
FORMS = [each for each in ITEMS if each in (*BRANCHING, "try", "hold", "again", "poll", "race", "threads")]
FORMS += HABITS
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
MOMENTS = ("start", "start", "end", "end", "end", "did", "begin", "returns", "got", "undoing")
"""Notes of a task that an operator's action may follow."""
FAVOURITES: ContextVar[Sequence[str]] = ContextVar("favourites", default=())
"""Items that are drawn far more often inside of other items, and fields that most items get."""


def favour(names: Sequence[str]) -> list[str]:
    return [*names, *[each for each in FAVOURITES.get() if each in names] * (len(names) // 2)]


def _names_in(items: list[Item]) -> list[str]:
    return [name for each in items for name in (each["name"], *_names_in(each.get("items", [])))]


def _named(item: Item) -> Item:
    """Return an item without the names that follow from its place in the code."""
    inner = {"items": [*map(_named, item["items"])]} if "items" in item else {}
    return {key: item[key] for key in item if key not in ("unique", "unnamed")} | inner


def draw_operation(chance: random.Random, names: list[str]) -> dict[str, Any]:
    (name,) = chance.choices(names, [FREQUENT.get(name, 1) for name in names])
    return {"op": name, "x": chance.randrange(10**6)}


class Drawer:
    def __init__(self, chance: random.Random, kinds: list[str], items: list[str]) -> None:
        self.chance, self.kinds, self.items = chance, kinds, items
        self.is_deep = False
        """Branches of any kind have further ones, in three levels."""

    def maybe(self, share: float, **fields: Any) -> dict[str, Any]:
        """Return fields, each with one of its choices, or none of them."""
        chosen = {name: self.chance.choice(choices) for name, choices in fields.items()}
        if share and next(iter(fields)) in FAVOURITES.get():
            share = max(share, 0.7)
        return chosen if self.chance.random() < share else {}

    def further_forms(self, place: str, depth: int) -> list[str]:
        """Return the favourites that have items of their own, if another level is allowed here."""
        forms = [each for each in FAVOURITES.get() if each in FORMS and each != "gather"]
        return [*forms, "series"] if forms and depth < 2 and place.count(".") < 2 else []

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
                draw_operation(chance, names) | {"step": chance.choice(steps), "wait": chance.choice(waits)}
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
        chosen = self.chance.choices(names, [ITEMS.get(name, 2) for name in names], k=count)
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
                if item["seconds"] > 1 and (lot := zlib.crc32(repr(item).encode()) % 6) < 3:
                    item["tidies"] = [0.002, 0.05, 0.3][lot]
            case _ if do in (*BRANCHING, *HABITS):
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
                    inner += chance.choices(favour([each for each in BRANCHING if each != "gather"]), k=12)
                inner += self.further_forms(place, depth)
                count = 4 if do in ("pool", "window", "throttle", "batch", "quorum") else 2
                item["items"] = [
                    self.item(chance.choice(favour(inner)), f"{place}.{n}", depth) for n in range(count)
                ]
                if do == "background" and chance.random() < 0.5:  # both take numbered names
                    step = {"do": "step", "unique": 1} | maybe(1, seconds=[0, 1])
                    own = [item["items"][1], step | {"name": f"step{place}.3"}]
                    series = {"do": "series", "name": f"series{place}.4", "items": own}
                    item["items"] = [step | {"name": f"step{place}.2"}, series]
                item |= maybe(do in ("first", "within", "outlast", *COOPERATING, *HABITS), timeout=[1, 2, 3])
                item |= maybe(0.5 * (do == "tidy"), by_first=[1])
                item |= maybe(0.5 * (do == "collect"), in_turn=[1])
            case "try":
                inner = self.item(chance.choice(favour([*BRANCHING, "race", "nested"])), f"{place}.0", depth)
                failing = {"do": "step", "name": f"step{place}.1"} | maybe(
                    1, seconds=[0, 1, 2], is_refused=[1]
                )
                inner["items"][chance.randrange(2)] = failing | maybe(0.3, undo=["before"], local=[0])
                item["items"] = [inner]
            case "hold":
                failing = {"do": "step", "name": f"step{place}.0"} | maybe(1, seconds=[0, 1], failures=[1, 2])
                inner = ["step", "sleep", "stream", "gather", *["call"] * 6 * (depth < 2)]
                inner += self.further_forms(place, depth)
                rest = [
                    _named(self.item(chance.choice(favour(inner)), f"{place}.{n}", depth)) for n in (1, 2, 3)
                ]
                same = {"unnamed": 1, "kinds": [chance.choice(self.kinds)]}
                for each in rest:
                    if each.get("how") in ("call", "map") and "undo" not in each:
                        each.update(same)
                item["items"] = [failing, *rest]
            case "threads":
                inner = ["step"] * 6 + ["nested", "spend", "spend", "stream", "progress"]
                item["items"] = [
                    self.item(chance.choice(favour(inner)), f"{place}.{n}", depth) for n in range(3)
                ]
                # Only its own thread waits, and threads take numbered names in any order.
                left_out = ("retries", "backoff", "unique")
                item["items"] = [
                    {key: each[key] for key in each if key not in left_out} for each in item["items"]
                ]
            case "give":
                item["value"] = place
            case "poll":
                inner = ["sleep", *["call", "call", "wait"] * (depth < 2)]
                item["items"] = [self.item(chance.choice(favour(inner)), f"{place}.0", depth)]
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
                    _named(self.item(chance.choice(favour(inner)), f"{place}.{n}", depth)) for n in range(2)
                ]
                item |= maybe(1, how=["add", "remove", "swap", "join", "split"])
                for each in item["items"]:
                    each.pop("local", None)  # changed code may not find it
            case "again":
                inner = ["step", "nested", *["call", "call", "wait", "sleep", "inbox"] * (depth < 2)]
                item |= {"items": [self.item(chance.choice(favour(inner)), f"{place}.0", depth)]}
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
