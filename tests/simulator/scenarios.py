"""Drawing a scenario from a seed: a list of events, each of them plain data.

Most durations are whole seconds, so that much falls due at one instant. Operators often act two at once, and right when
something happens in a run. Each scenario leaves out about half of all tasks, operations and faults, so that the rest
meet more often. An event has its own source of chance: leaving out others changes it as little as possible.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable

from tests.simulator import (
    aimed,
    chats,
    meetings,
    overruns,
    pipelines,
    renamings,
    sagas,
    saving,
    second_tries,
    successes,
)
from tests.simulator.bounds import SMALL
from tests.simulator.clients import ON_NAMESPACES, ON_RUNS
from tests.simulator.cooperating import COOPERATING
from tests.simulator.drawer import ITEMS, JOINS, SECONDS, Drawer, Event, draw_operation
from tests.simulator.faults import FAULTS
from tests.simulator.habits import TIMED
from tests.simulator.relays import draw_route
from tests.simulator.scripted import draw_script
from tests.simulator.tasks import OPTIONS, PAID, RENAMED, Item

SUBMISSIONS, WIDE = 16, 9
EXPOSED = {"deploy": [*RENAMED], "canary": ["careful", *RENAMED], "lossy_network": ["paid"]}
"""Tasks that a scenario with such a fault has more of."""
LIMITED = {"first", "within", "outlast", "race", "again", *COOPERATING, *TIMED} - {"tick"}
"""Items whose `timeout` is a time limit for their own items."""
GROUPS = (
    *("group", "pool", "handshake", "pipeline", "share", "batch"),
    *("meet", "crawl", "lock", "quorum", "end_group"),
)
FAULTS_OF_SETUPS = (
    ("versions", "canary", 10),
    ("encrypted", "new_key", 40),
    ("large_from", "payloads_away", 40),
    ("large_from", "payloads_missing", 40),
)
"""A scenario with such a setup has this fault, within so many seconds."""


class Mix:
    """The shares of the parts of a scenario."""

    submissions = SUBMISSIONS
    setup_share_min = 0.0

    def draw_rare(self, part: Callable[..., list[Event]], seed: str, *arguments: object) -> list[Event]:
        """Return the events of a part that most seeds leave out."""
        return part(seed, *arguments)


def draw(seed: str, mix: Mix | None = None) -> list[Event]:
    return vary(seed, _draw(seed, mix or Mix()))


def vary(seed: str, events: list[Event]) -> list[Event]:
    """Give events other kinds of time limits, and times beside whole seconds."""
    events, chance = _with_deadlines(seed, events), random.Random(f"{seed}/offbeat")
    return [_offbeat(chance, each) for each in events] if chance.random() < 0.3 else events


def _with_deadlines(seed: str, events: list[Event]) -> list[Event]:
    """Give some time limits a fixed end, which has passed for later items or at later starts. Others are AnyIO's."""
    chance, scopes = random.Random(f"{seed}/deadlines"), random.Random(f"{seed}/scopes")

    def fix(item: Item) -> Item:
        if item.get("do") == "within" and chance.random() < 0.5:
            item["counts_from"] = chance.choice(["start", "attempt"])
        elif item.get("do") == "within" and scopes.random() < 0.5 and not _has_group(item):
            item["by_anyio"] = 1
        elif item.get("do") in ("scope", "channel") and _has_group(item):
            item["do"] = "group"
        return item

    return json.loads(json.dumps(events), object_hook=fix)


def _has_group(item: Item) -> bool:
    """AnyIO polls while a cancelled `asyncio.TaskGroup` waits for a branch, so simulated time would stand still."""
    return item["do"] in GROUPS or any(map(_has_group, item.get("items", ())))


def _offbeat(chance: random.Random, event: Event) -> Event:
    """Let operators act, steps end and time limits expire in the moments after a second, when runs do most work."""

    def late() -> float:
        return round(chance.random() * chance.choice([0.004, 0.02, 0.1]), 4)

    def shift(item: Item) -> Item:
        if item.get("do") == "step" and chance.random() < 0.7:
            item["seconds"] = chance.choice([0, item["seconds"]]) + late()
        elif item.get("do") in LIMITED and item.get("timeout") and chance.random() < 0.4:
            item["timeout"] = 0.001 + late()
        return item

    if event.get("id", "").startswith(("r", "h")):
        return json.loads(json.dumps(event), object_hook=shift)
    if "moves" in event:
        sooner = (
            [chance.choice([at, 0, 1]) if move == "cancel" else at, move] for at, move in event["moves"]
        )
        return event | {"moves": [[at + late(), move] for at, move in sooner]}
    return event | {"t": event["t"] + late()} if "run" in event and "t" in event else event


def _draw(seed: str, mix: Mix) -> list[Event]:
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
    for number in range(mix.submissions):
        drawer = Drawer(random.Random(f"{seed}/run/{number}"), kinds, items)
        drawer.is_deep = number % 4 == 3
        submission = drawer.submission(number, namespaces)
        events += [submission, *drawer.actions(submission, operations_on_runs)]
    if chance.random() < 0.4:
        events.append(draw_on_namespace(chance, ["set_schedule"], "default") | {"t": 0})
    if chance.random() < 0.6:
        operations = _some(chance, ON_NAMESPACES, 0.4)
        events += [
            draw_on_namespace(chance, operations, chance.choice(namespaces))
            for _ in range(chance.randint(1, 7))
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
    shares = ((share and max(share, mix.setup_share_min), setup) for share, setup in setups)
    events += [{"act": "set_up", **setup} for share, setup in shares if chance.random() < share]
    if any(each.get("on_hard_limit") == "ask" for each in events):
        events.append(draw_on_namespace(chance, ["review"], "default"))
    for setup, fault, within_s in FAULTS_OF_SETUPS:
        if any(setup in each for each in events):
            event = {"act": "fault", "fault": fault, "t": chance.randrange(within_s), "x": 0}
            events.append(event | {"seconds": chance.choice([0.2, 3, 8])})
    return [
        *events,
        *meetings.runs_for(events),
        *_without_keys(seed, events),
        *mix.draw_rare(saving.draw, seed),
        *renamings.draw(seed, events, items),
        *overruns.draw(seed, events),
        *_at_scale(seed, kinds, items, operations_on_runs),
        *(
            [] if _brief_retention(seed) else mix.draw_rare(draw_stepwise, seed, kinds, items)
        ),  # it has no keys
        *draw_redone(seed, kinds, items),
        *mix.draw_rare(_stragglers, seed, kinds, items),
        *mix.draw_rare(draw_revived, seed, kinds, items),
        *mix.draw_rare(second_tries.draw, seed, kinds, items),
        *mix.draw_rare(pipelines.draw, seed, kinds),
        *_crashing(seed, kinds, items),
        *_scheduling(seed),
        *mix.draw_rare(draw_hammered, seed, kinds, items),
        *mix.draw_rare(draw_spared, seed, kinds, items),
        *mix.draw_rare(draw_scripts, seed),
        *_relays(seed, events),
        *mix.draw_rare(draw_sagas, seed),
        *mix.draw_rare(successes.draw, seed),
        *mix.draw_rare(_on_call, seed),
        *mix.draw_rare(_ambush, seed),
        *_stutter(seed),
        *_brief_retention(seed),
        *aimed.draw(seed),
    ]


def _brief_retention(seed: str) -> list[Event]:
    """Have the store remove runs as they end. Checks of a run's records then have little to look at."""
    chance = random.Random(f"{seed}/retention")
    setup = {"act": "set_up", "retention_ms": chance.choice([0, 0, 1, 1_000])}
    return [setup] * (chance.random() < 0.08)


def _on_call(seed: str) -> list[Event]:
    """Return an operator that cancels and reruns whole pages of runs, and sagas that no other operator touches."""
    chance, events = random.Random(f"{seed}/on call"), []
    for run in ("g7", "g8", "g9")[: 3 * (chance.random() < 0.12)]:
        plan = [*sagas.draw_plan(chance, run), {"do": "sleep", "name": "last", "refusals": 3}]
        events.append({"act": "submit_saga", "id": run, "namespace": "default", "plan": plan, "moves": []})
    at = 0.0
    for name in chance.choices(["cancel_many", "rerun_many"], [2, 3], k=2 * len(events)):
        at += chance.choice([0.02, 1, 2, 4, 8])
        page = {"limit": chance.choice([10, 100]), "order": chance.choice(["newest", "oldest"])}
        operation = {"op": name, "x": 0, "page": page | {"kind": chance.choice([None, "saga"])}}
        events.append({"act": "operate", "namespace": "default", "t": at, "ops": [operation]})
    # A later rerun would revive an undoing that a cancel has stopped.
    return events + (
        chance.choice([meetings.caught_call, meetings.cancelled_twice])(at + 1) if events else []
    )


def _stutter(seed: str) -> list[Event]:
    chance = random.Random(f"{seed}/stutter")
    fault = {
        "act": "fault",
        "fault": "stutter",
        "t": 0,
        "seconds": SECONDS + 10,
        "x": chance.randrange(10**6),
    }
    return [fault] * (chance.random() < 0.08)


def _ambush(seed: str) -> list[Event]:
    chance = random.Random(f"{seed}/ambush")
    how = {"seconds": SECONDS + 10, "x": chance.randrange(10**6)}
    return [
        how | each for each in ({"act": "fault", "fault": "ambush"}, {"act": "lurk"}) if chance.random() < 0.2
    ]


def draw_sagas(seed: str) -> list[Event]:
    """Return runs that book and release. Operators end and rerun them, and disturb the tasks below them."""
    chance, events = random.Random(f"{seed}/sagas"), []
    drawer = Drawer(chance, [], [])
    for run in ("g0", "g1")[: 2 * (chance.random() < 0.25)]:
        plan = [
            *sagas.draw_plan(chance, run),
            {"do": "sleep", "name": "last", "refusals": chance.randrange(4)},
        ]
        saga = {"act": "submit_saga", "id": run, "namespace": "default", "plan": plan}
        saga |= drawer.maybe(0.25, in_workflow=[1]) or {"mail": chats.add_mail(chance, plan, run)}
        events.append(saga | {"moves": sagas.draw_moves(chance)})
        events += [
            {
                "act": "operate",
                "run": run,
                "ops": [draw_operation(chance, ["cancel", "revoke", "fail", "rerun"])],
            }
            | drawer.maybe(1, t=range(20), below=range(10**6))
            for _ in range(chance.choice([0, 0, 3]))
        ]
    if '"submit"' in json.dumps(events):  # the submitted task is cancelled with its submitter
        nap = {"do": "sleep", "name": "nap", "refusals": 1}
        plan = [{"do": "submit", "name": "g2", "kind": "saga", "plans": [[nap]]}, nap]
        events.append(events[0] | {"id": "g2", "plan": plan, "moves": [[2, "cancel"], [2, "rerun"]]})
    if events and chance.random() < 0.5:
        events.append(events[0] | sagas.draw_lives(chance, "g6"))
    return events + (meetings.sagas() if events and chance.random() < 0.3 else [])


def draw_spared(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a workflow that is cancelled while calls deep below it run, which may finish. It may be rerun."""
    chance = random.Random(f"{seed}/spared")
    if chance.random() < 0.75:
        return []
    drawer = Drawer(chance, kinds, [each for each in items if each not in ("anew", "change")])

    def plan(depth: int, place: str) -> list[Item]:
        deeds = [
            {"do": "step", "name": f"step{place}.{number}"}
            | drawer.maybe(1, seconds=[0, 0, 1] if depth else [0, 2, 5, 8])
            | drawer.maybe(0.5, undo=["before", "after"], local=[0, 1])
            for number in range(2)
        ]
        if not depth:
            return [*deeds, *drawer.plan(2, f"{place}.2.")[: chance.randrange(2)]]
        call = {"do": "call", "name": f"call{place}", "kinds": chance.choices(["retried", *kinds], k=2)}
        call |= drawer.maybe(1, how=["call", "map", "race", "workflow", "submit"], catch=[0, 1])
        plans = [plan(chance.randrange(depth), f"{place}.3.{number}") for number in range(2)]
        return [deeds[0], call | {"plans": plans}, deeds[1]]

    flow = {"act": "submit_workflow", "id": "p", "namespace": "default", "kind": "retried", "plan": []}
    events, at = [flow | {"plans": [plan(2, "m0"), plan(1, "m1")], "join": chance.choice(JOINS)}], 0
    for op in ["cancel_workflow", "rerun", "cancel_workflow", "rerun"][: chance.randint(1, 4)]:
        at += chance.randint(1, 5) if op != "rerun" else chance.choice([0.001, 2, 10])
        events.append({"act": "operate", "run": "p", "t": at, "ops": [draw_operation(chance, [op])]})
    return events


def _relays(seed: str, others: list[Event]) -> list[Event]:
    """Return runs that pass files along, if there is a place for files, and operators that end and rerun them."""
    chance, events = random.Random(f"{seed}/relays"), []
    drawer = Drawer(chance, [], [])
    for number in range(3 * any("large_from" in each for each in others)):
        run, at = f"f{number}", chance.randrange(SECONDS - 10)
        events.append(
            {"act": "submit_relay", "id": run, "t": at, "namespace": "default", "route": draw_route(chance)}
        )
        events += [
            {
                "act": "operate",
                "run": run,
                "ops": [draw_operation(chance, ["cancel", "rerun", "start_over", "revoke"])],
            }
            | drawer.maybe(1, t=range(at, at + 20))
            | drawer.maybe(0.4, below=range(10**6))
            for _ in range(chance.choice([0, 2, 6]))
        ]
    return events


def draw_scripts(seed: str) -> list[Event]:
    """Return runs and workflows for workers in other languages, and operators that act on them."""
    chance = random.Random(f"{seed}/scripts")
    if chance.random() < 0.7:
        return []
    drawer, events = Drawer(chance, [], []), []
    names = [*_some(chance, [each for each in ON_RUNS if each != "follow"], 0.4), "rerun", "signal"]
    for number in range(6):
        run, at = f"x{number}", chance.randrange(SECONDS - 10)
        scripts = [draw_script(chance, number % 2) for _ in range(3 if number % 2 else 1)]
        joins = [{"need": 1}, {"need": 1, "on_satisfied": "let_run"}, {"takes_failures": True}]
        events.append(
            {"act": "submit_script", "id": run, "t": at, "scripts": scripts} | drawer.maybe(0.6, join=joins)
        )
        events += [
            {
                "act": "operate",
                "run": run,
                "ops": [draw_operation(chance, names) | {"wait": "wait", "step": "none"}],
            }
            | drawer.maybe(1, t=range(at, at + 20))
            | drawer.maybe(0.6, below=range(10**6))
            for _ in range(chance.choice([0, 3, 12]))
        ]
    for run in ("x6", "x7", "x8")[: 3 * (chance.random() < 0.3)]:  # answered waits under a full quota
        plan = [{"do": "work", "seconds": 1}, {"do": "wait", "until": "one"}, {"do": "work", "seconds": 3}]
        script = {"plan": plan, "policy": {"quota_ids": ["gate"]}}
        events.append({"act": "submit_script", "id": run, "scripts": [script]})
        events.append({"act": "operate", "run": run, "ops": [{"op": "signal", "x": 0, "wait": "wait"}]})
    if chance.random() < 0.25:  # a backlog, so that workers claim while others hold grants
        script = {"plan": [{"do": "work", "seconds": 0}], "policy": {}}
        events += [{"act": "submit_script", "id": f"y{number}", "scripts": [script]} for number in range(12)]
    return events


def draw_hammered(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a tree of calls or a workflow, on whose parts operators act again and again."""
    chance = random.Random(f"{seed}/hammered")
    if chance.random() < 0.7:
        return []
    drawer = Drawer(chance, kinds, [*items, "call", "wait"])
    run = {"act": "submit", "id": "h", "namespace": "default", "kind": "retried", "plan": drawer.plan(1, "")}
    for each in run["plan"][0].get("items", ()):
        if each.get("how") == "submit":  # beside another use of its task it needs a name
            each.pop("unnamed", None)
    run["plan"].insert(0, drawer.item("call", "h", 0))
    if chance.random() < 0.5:
        plans = [drawer.plan(1, f"m{member}.") for member in range(3)]
        run |= {"act": "submit_workflow", "plans": plans, "join": chance.choice(JOINS)}
    others = [each for each in ON_RUNS if each not in ("follow", "await_result", "rerun_from")]
    names = ["rerun", chance.choice(["cancel", "cancel_workflow", "fail"]), *chance.sample(others, 3)]
    actions = (
        {"act": "operate", "run": "h", "ops": [draw_operation(chance, names) | {"wait": "unheard"}]}
        | drawer.maybe(1, t=range(24))
        | drawer.maybe(0.7, below=range(10**6), to_any=[1])
        for _ in range(30)
    )
    return [run, *actions]


def draw_revived(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a run that is cancelled, undone and rerun, once or twice. Most have begun anew by then."""
    chance = random.Random(f"{seed}/revived")
    if chance.random() < 0.6:
        return []
    drawer = Drawer(chance, kinds, [each for each in items if each not in ("anew", "change", "fail")])

    def life(prefix: str) -> list[Item]:
        deed = drawer.item("step", f"{prefix}.deed", 1) | drawer.maybe(
            1, undo=["before", "after"], local=[0, 1]
        )
        deed.pop("unique", None)
        return chance.sample([deed, *drawer.plan(1, f"{prefix}.")], k=2)

    anew = [drawer.item("anew", "", 0)] * (chance.random() < 0.7)
    plan = [*life("m0"), *anew, *life("m1"), {"do": "wait", "name": "wait"}]
    run = {"act": "submit", "id": "v", "namespace": "default", "kind": chance.choice(kinds), "plan": plan}
    events, at = [run], 0
    if anew and chance.random() < 0.5:  # a conversation goes on in the next life
        plan[plan.index(anew[0])] = {"do": "inbox", "name": "inbox", "count": 2, "timeout": 5, "anew": 1}
        message = {"act": "operate", "run": "v", "ops": [{"op": "signal", "x": 1, "wait": "inbox"}]}
        events += [message | {"t": each} for each in (0, 1, *chance.sample(range(2, SECONDS), 6))]
    for op in ["cancel", "rerun", "cancel", "rerun"][: chance.randint(2, 4)]:
        at += chance.randint(1, 12) if op == "cancel" else 16
        events.append({"act": "operate", "run": "v", "t": at, "ops": [{"op": op, "x": 0}]})
    return events


def _crashing(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a run that kills the process it runs in: a few times, or until it has failed for that."""
    chance = random.Random(f"{seed}/crashing")
    if chance.random() < 0.88:
        return []
    drawer = Drawer(chance, kinds, items)
    plan = drawer.plan(1, "m0.")
    plan.insert(
        chance.randint(0, len(plan)), {"do": "crash", "name": "crash", "times": chance.choice([1, 2, 9])}
    )
    run = {"act": "submit", "id": "c", "namespace": "default", "plan": plan}
    return [run | drawer.maybe(1, t=range(SECONDS // 2), kind=kinds)]


def _scheduling(seed: str) -> list[Event]:
    """Return a schedule that operators keep changing."""
    chance = random.Random(f"{seed}/scheduling")
    if chance.random() < 0.88:
        return []
    operations = [f"{verb}_schedule" for verb in ("set", "pause", "resume", "resume", "pause", "delete")]
    first = draw_on_namespace(chance, ["set_schedule"], "default") | {"t": 0}
    return [first, *(draw_on_namespace(chance, operations, "default") for _ in range(8))]


def _stragglers(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return faults that let one part lag behind all others, for a whole scenario. They widen the gaps of races."""
    chance = random.Random(f"{seed}/stragglers")
    fault = {"act": "fault", "t": 0, "seconds": SECONDS + 10}
    events = [
        fault | {"fault": name, "x": chance.randrange(10**6)}
        for name in ("late_timers", "stray_requests", "stalled_statements", "echoes")
        if chance.random() < 0.1
    ]
    if any(each["fault"] == "late_timers" for each in events):  # members give up their last leases
        drawer, slow = Drawer(chance, kinds, items), {"do": "step", "name": "step", "seconds": 2}
        lasts = ["callback", *chance.choices(["callback", "wait", "delay", "fail", "sleep"], k=2)]
        plans = [[slow, drawer.item(do, "", 1), *drawer.plan(2, "m.")] for do in lasts]
        flow = {"act": "submit_workflow", "id": "l", "namespace": "default", "kind": "retried", "plan": []}
        cancel = {"act": "operate", "run": "l", "t": 1, "ops": [draw_operation(chance, ["cancel_workflow"])]}
        events += [flow | {"plans": plans, "join": "all"}, cancel]
    if any(each.get("fault") == "echoes" for each in events):  # the copy of a step meets a new beginning
        plan = [{"do": "step", "name": "step", "seconds": 0}, {"do": "anew", "name": "anew", "repeats": 1}]
        run = {"act": "submit", "namespace": "default", "kind": "simple", "plan": plan}
        events += [run | {"id": f"n{number}", "t": number * 2} for number in range(24)]
    return events


def _at_scale(seed: str, kinds: list[str], items: list[str], operations: list[str]) -> list[Event]:
    """Return the setup of a large installation, and a run with more parts than its small bounds take at once."""
    chance = random.Random(f"{seed}/scale")
    events: list[Event] = [{"act": "set_up", "shared": True}] * (chance.random() < 0.5)
    if chance.random() < 0.12:
        events.append(draw_on_namespace(chance, ["limit_queue"], "default") | {"t": 0})
    if chance.random() < 0.1:
        overload = {"act": "fault", "fault": "overloaded_store", "seconds": 25}
        events.append(overload | {"t": chance.randrange(20), "x": chance.randrange(10**6)})
    if chance.random() < 0.5:
        return events
    events += [{"act": "set_up", "small": group} for group in _some(chance, SMALL, 0.5)]
    drawer = Drawer(chance, kinds, items)
    plans = [drawer.plan(2, f"m{member}.")[:1] for member in range(WIDE)]
    wide = {"act": "submit", "id": "w", "namespace": "default", "plan": drawer.plan(2, "")}
    wide |= drawer.maybe(1, t=range(SECONDS), kind=kinds)
    if chance.random() < 0.5:
        wide |= {"act": "submit_workflow", "plans": plans, "join": chance.choice(JOINS)}
    else:
        call = {"do": "call", "name": "callw", "kinds": [chance.choice(kinds)], "plans": plans}
        wide["plan"].insert(0, call | drawer.maybe(1, how=["map", "map", "workflow"], catch=[0, 1]))
    return [*events, wide, *drawer.actions(wide, operations)]


def draw_stepwise(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a workflow that is built member by member. Some are kept so briefly that a rerun outlasts that."""
    chance = random.Random(f"{seed}/stepwise")
    if chance.random() < 0.5:
        return []
    drawer = Drawer(chance, kinds, items)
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
            "ops": [draw_operation(chance, operations)],
        }
        | drawer.maybe(0.5, below=range(10**6))
        for _ in range(chance.randrange(5))
    )
    events = [built, *actions]
    if "keep_ms" in built and len(events) < 3:  # one member has ended, and another outlasts its retention
        plans[0], plans[1] = [], [{"do": "step", "name": "step", "seconds": 9}]
        again = {"act": "operate", "run": "s", "t": built["t"] + 8}
        events.append(again | {"ops": [draw_operation(chance, ["start_over"])]})
    return events


def draw_redone(seed: str, kinds: list[str], items: list[str]) -> list[Event]:
    """Return a run that is rerun from a step."""
    items = [each for each in items if each not in ("anew", "change", "fail", "wait")]
    drawer = Drawer(random.Random(f"{seed}/redone"), kinds, items)
    plans = {"before": drawer.plan(0, ""), "plan": drawer.plan(1, "m0.")}
    plans = json.loads(json.dumps(plans), object_hook=lambda item: {k: item[k] for k in item if k != "undo"})
    return [{"act": "redo", "id": "d", "namespace": "default", "kind": "retried", **plans}]


def _without_keys(seed: str, events: list[Event]) -> list[Event]:
    """Return calls that are under way as a fault begins. With brief retention, only a key stops a late copy."""
    if _brief_retention(seed):
        return []
    chance = random.Random(f"{seed}/keyless")
    faults = [each for each in events if each["act"] == "fault"][:2]
    return [
        {"act": "without_keys", "at": round(each["t"] + chance.uniform(-0.006, 0.003), 4)} for each in faults
    ]


def _into_faults(seed: str, faults: list[Event], items: list[str]) -> list[Event]:
    """Return a call of an exposed task for each of the first faults that have any, made just as the fault begins."""
    events = []
    for number, fault in enumerate([each for each in faults if each["fault"] in EXPOSED][:3]):
        drawer = Drawer(random.Random(f"{seed}/exposed/{number}"), EXPOSED[fault["fault"]], items)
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


def _some(chance: random.Random, names: Iterable[str], share: float) -> list[str]:
    return [name for name in names if chance.random() < share] or [chance.choice(list(names))]


def draw_on_namespace(chance: random.Random, names: list[str], namespace: str) -> Event:
    operations = [draw_operation(chance, names) for _ in range(chance.choice([1, 1, 2]))]
    return {"act": "operate", "namespace": namespace, "t": chance.randrange(SECONDS), "ops": operations}


def repeat_fault(seed: str, name: str) -> list[Event]:
    return _faults_among(random.Random(f"{seed}/{name}"), [name], every_s=6)


def _faults(chance: random.Random) -> list[Event]:
    names = _some(chance, FAULTS, chance.choice([0.1, 0.2, 0.5]))
    return _faults_among(chance, names, every_s=chance.choice([2, 5, 10]))


def _faults_among(chance: random.Random, names: list[str], every_s: float) -> list[Event]:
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
