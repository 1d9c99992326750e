"""Fixed runs for meetings that drawn ones have too seldom. The drawn events of a scenario decide which it gets."""

from __future__ import annotations

import json

from tests.simulator.cluster import LEASE_TTL_S
from tests.simulator.drawer import SECONDS, Event
from tests.simulator.tasks import BUDGET, RENAMED, Item

STEPS = [{"do": "step", "name": f"step{number}", "seconds": 0.25} for number in range(10)]
FRAMES = [{"do": "stream", "name": f"stream{number}", "count": 1, "flush": 1} for number in range(10)]
SPEECH = [item for pair in zip(FRAMES, STEPS, strict=True) for item in pair]


def runs_for(events: list[Event]) -> list[Event]:
    return [
        *_meetings(events),
        *_meetings_with_operators(events),
        *_batches_at_failovers(events),
        *_writes_at_failovers(events),
        *_partly_undone_call(events),
        *_line_before_a_wait(events),
        *_queue_at_a_gate(events),
        *_expired_scope(events),
        *_threads_at_a_cap(events),
        *_step_beside_a_delay(events),
        *_contested_numbers(events),
        *_cancel_amid_frames(events),
    ]


def _contested_numbers(events: list[Event]) -> list[Event]:
    """Return runs that number a call just after a cancel, and beside a failed branch, in every 16th scenario."""

    def call(name: str, seconds: int = 0) -> Item:
        item = {"do": "call", "how": "call", "catch": 0, "unnamed": 1, "kinds": ["simple"]}
        return item | {"name": name, "plans": [[{"do": "step", "name": name, "seconds": seconds}]]}

    step, nap = {"do": "step", "name": "step", "seconds": 1}, {"do": "sleep", "name": "nap", "seconds": 1}
    race = {"do": "race", "name": "race", "items": [call("call0", 3), step], "first": 1}
    branches = [
        {"do": "series", "name": f"series{at}", "items": [work, call(f"call{at}")]}
        for at, work in enumerate([{"do": "fail", "name": "fail", "times": 1, "once": 1}, step])
    ]
    collect = {"do": "collect", "name": "collect", "items": branches, "raises": 1}
    run = {"act": "submit", "namespace": "default", "t": 0}
    return [
        run | {"id": "passes", "kind": "simple", "plan": [race, call("call1"), nap]},
        run | {"id": "overtaken", "kind": "retried", "plan": [collect]},
    ] * (len(events) % 16 == 5)


def _cancel_amid_frames(events: list[Event]) -> list[Event]:
    """Return a run whose append is first to hear of a cancel, in every 16th scenario."""
    run = {"act": "submit", "id": "cut-short", "namespace": "default", "kind": "simple", "t": 0}
    cancel = {"act": "operate", "run": "cut-short", "on": "streamed", "nth": 1, "after": 0}
    return [run | {"plan": FRAMES}, cancel | {"ops": [{"op": "cancel", "x": 0}]}] * (len(events) % 16 == 5)


def _step_beside_a_delay(events: list[Event]) -> list[Event]:
    """Return a run that is cancelled after a step has ended in another branch's pause, in every 16th scenario."""
    step = {"do": "step", "name": "beside", "seconds": 2, "undo": "after"}
    items = [{"do": "step", "name": "step", "seconds": 1}, {"do": "delay", "name": "delay", "seconds": 5}]
    plan = [
        {"do": "gather", "name": "both", "items": [step, {"do": "series", "name": "series", "items": items}]}
    ]
    run = {"act": "submit", "id": "delayed", "namespace": "default", "kind": "retried", "t": 0, "plan": plan}
    cancel = {"act": "operate", "run": "delayed", "t": 5, "ops": [{"op": "cancel", "x": 1}]}
    return [run, cancel] * (len(events) % 16 == 3)


def _threads_at_a_cap(events: list[Event]) -> list[Event]:
    """Return runs that wait for `max_concurrency` while the steps of cancelled ones go on, in a few calm scenarios."""
    if len(events) % 8 != 2 or any(each["act"] == "fault" for each in events):
        return []
    plan = [{"do": "step", "name": "step", "seconds": 5, "blocking": 1}]
    run = {"act": "submit", "namespace": "default", "kind": "special", "t": SECONDS, "plan": plan}
    cancel = {"act": "operate", "on": "begin", "nth": 1, "after": 0.5, "ops": [{"op": "cancel", "x": 0}]}
    names = [f"capped{number}" for number in range(7)]
    return [*(run | {"id": name} for name in names), *(cancel | {"run": name} for name in names[:2])]


def _expired_scope(events: list[Event]) -> list[Event]:
    """Return a run that starts again after a limit of AnyIO has cut off its second step, in every 16th scenario."""
    steps = [{"do": "step", "name": f"step{number}", "seconds": 2} for number in range(2)]
    within = {"do": "within", "name": "within", "items": steps, "timeout": 3, "by_anyio": 1}
    plan = [within, {"do": "sleep", "name": "nap", "seconds": 2}]
    run = {"act": "submit", "id": "scoped", "namespace": "default", "kind": "simple", "t": 0, "plan": plan}
    return [run] * (len(events) % 16 == 1)


def _queue_at_a_gate(events: list[Event]) -> list[Event]:
    """Return so many runs behind one quota that hiccups hit some of their claims."""
    plan = [{"do": "idle", "name": "dawdle", "seconds": 0.5}]
    run = {"act": "submit", "namespace": "default", "kind": "gated", "t": 0, "plan": plan}
    has_hiccups = any(each.get("fault") == "hiccups" for each in events)
    return [run | {"id": f"queued{number}"} for number in range(30)] * has_hiccups


def _line_before_a_wait(events: list[Event]) -> list[Event]:
    """Logs are checked only without faults."""
    plan = [{"do": "progress", "name": "line"}, {"do": "sleep", "name": "nap", "seconds": 2}]
    run = {"act": "submit", "id": "logs", "namespace": "default", "kind": "simple", "t": 0, "plan": plan}
    return [run] * all(each["act"] != "fault" for each in events)


def _partly_undone_call(events: list[Event]) -> list[Event]:
    """Return a saga that is rerun after its called task has released one of two bookings, in every 16th scenario."""
    plan = [{"do": "book", "name": f"half.{each}", "seconds": 0, "refusals": each} for each in (0, 1)]
    call = {"do": "call", "name": "half", "kind": "saga", "plans": [plan]}
    saga = {"id": "half", "plan": [call, {"do": "sleep", "name": "last", "refusals": 2}], "mail": []}
    moves = [[3, "cancel"], [4, "rerun"]]
    return [saga | {"act": "submit_saga", "namespace": "default", "moves": moves}] * (len(events) % 16 == 0)


def _writes_at_failovers(events: list[Event]) -> list[Event]:
    """Return runs that store steps or frames all through a failover, and start again afterwards."""
    run, sleep = {"act": "submit", "namespace": "default"}, {"do": "sleep", "name": "sleep", "seconds": 1}
    times = [each["t"] for each in events if each.get("fault") == "failover"]
    return [
        run | {"id": f"writes{at}.{number}", "t": max(0, t - 1), "kind": kind, "plan": [*plan, sleep]}
        for at, t in enumerate(times)
        for number, (kind, plan) in enumerate([("simple", STEPS), ("isolated", STEPS), ("simple", SPEECH)])
    ]


def _batches_at_failovers(events: list[Event]) -> list[Event]:
    """Return workflows that are written in several commits just as a failover comes."""
    workflow = {"act": "submit_workflow", "namespace": "default", "kind": "simple", "plan": [], "join": "all"}
    times = [each["t"] for each in events if each.get("fault") == "failover"]
    found = [
        workflow | {"id": f"batches{at}.{number}", "t": t, "plans": [[]] * 10}
        for at, t in enumerate(times[:4])  # the retries of many more would look like a busy loop
        for number in range(3)
    ]
    return [*found, {"act": "set_up", "small": "parts"}] if found else []


def _step_beside_a_cleanup() -> list[Item]:
    """Return branches of which one takes a numbered name while the other one's cancelled step cleans up."""
    slow = {"do": "step", "name": "slow", "seconds": 3, "tidies": 0.3}
    works = [
        {"do": "within", "name": "within", "items": [slow], "timeout": 1},
        {"do": "step", "name": "quick", "seconds": 1.1},
    ]
    numbered = {"do": "step", "seconds": 0, "unique": 1}
    branches = [
        {"do": "series", "name": f"series{at}", "items": [work, numbered | {"name": f"step{at}"}]}
        for at, work in enumerate(works)
    ]
    return [
        {"do": "gather", "name": "gather", "items": branches},
        {"do": "sleep", "name": "sleep", "seconds": 1},
    ]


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
            # The first file of a run is never missing.
            plan = [stored, stored | {"name": "more" * 30}, {"do": "sleep", "name": "sleep", "seconds": 1}]
            found += [run | {"kind": "simple", "plan": plan, "t": max(0, each["t"] - 1)}] * 5
        elif each.get("id") == "r3" and '"finally"' in json.dumps(each):
            plan = [{"do": "except", "name": "except", "items": [failing]}]
            found.append(run | {"kind": "retried", "plan": plan})
        elif each.get("id") == "r3" and '"collect"' in json.dumps(each):
            # A crash of its worker uses up a failure.
            retried = {"name": "step1", "seconds": 2, "failures": 2, "retries": 3, "backoff": 1}
            items = [failing, failing | retried, {"do": "step", "name": "step2", "seconds": 8}]
            plan = [{"do": "collect", "name": "collect", "items": items, "raises": 1}]
            found.append(run | {"kind": "retried", "plan": plan})
        elif each.get("id") == "r3" and '"hold"' in json.dumps(each):
            call = {"do": "call", "how": "call", "catch": 0, "unnamed": 1, "kinds": ["simple"], "plans": [[]]}
            items = [failing, *(call | {"name": f"call{number}"} for number in range(3))]
            found.append(run | {"kind": "retried", "plan": [{"do": "hold", "name": "hold", "items": items}]})
        elif each.get("id") == "r9" and '"tidies"' in json.dumps(each):
            found.append(run | {"kind": "simple", "plan": _step_beside_a_cleanup()})
        elif each.get("id") == "r5" and each["t"] < 4:
            # Calls at the timeout may find that the store's timer was first.
            calls = [{"do": "progress", "name": f"busy{number}"} for number in range(30)]
            plan = [{"do": "step", "name": "nearly", "seconds": 7.98}, *calls]
            found += [run | {"kind": "timed", "plan": plan, "t": at} for at in range(6)]
        elif each.get("id") == "r6" and '"spend"' in json.dumps(each):
            paying = {"do": "spend", "name": "paying", "tokens": 1, "seconds": 1}
            items = [paying, {"do": "delay", "name": "delay", "seconds": 1}]
            found.append(run | {"plan": [{"do": "gather", "name": "gather", "items": items}]})
        elif each.get("id") == "r7" and '"stream"' in json.dumps(each):
            stream = {"do": "stream", "name": "stream", "count": 1, "flush": 1}
            plan = [stream, {"do": "sleep", "name": "sleep", "seconds": 1}, {"do": "anew", "name": "anew"}]
            found.append(
                run | {"kind": "retried", "plan": [*plan, {"do": "fail", "name": "fail", "times": 1}]}
            )
        elif each.get("id") == "r8" and '"nested"' in json.dumps(each) and '"stream"' in json.dumps(each):
            stream = {"do": "stream", "name": "stream", "count": 1, "flush": 0}
            plan = [
                {"do": "nested", "name": "speak", "items": [stream]},
                {"do": "crash", "name": "crash", "times": 1},
            ]
            found.append(run | {"kind": "simple", "plan": plan})
        elif each.get("id") == "r2" and '"again"' in json.dumps(each):
            nap = {"do": "sleep", "name": "nap", "seconds": 4}
            call = {"do": "call", "name": "call", "how": "call", "catch": 0, "kinds": ["simple"]}
            again = {"do": "again", "name": "again", "items": [call | {"plans": [[nap]]}], "timeout": 1}
            found.append(run | {"kind": "simple", "plan": [again | {"pause": 2}, nap]})
        elif each.get("result_bytes") == 0:
            call = {
                "do": "call",
                "name": "call",
                "how": "call",
                "catch": 0,
                "kinds": ["simple"],
                "plans": [[]],
            }
            found.append(run | {"act": "redo", "kind": "simple", "before": [call], "plan": []})
        elif each.get("large_from") == 100:
            found += [run | {"kind": "simple", "plan": _cancel_while_sending(ms)} for ms in range(3)]
        elif each.get("id") == "r4" and '"blocking"' in json.dumps(each):
            slow = {"seconds": 9, "blocking": 1, "retries": 0, "backoff": 1, "timeout": 2, "undo": "before"}
            found.append(run | {"kind": "simple", "plan": [failing | slow | {"keyed": 1}]})
    for cut in [each for each in events if each.get("fault") == "cut_worker"][:1]:
        idle = {"do": "idle", "name": "dawdle", "seconds": LEASE_TTL_S + 1}
        found += [run | {"kind": "simple", "plan": [idle, stored]}] * 6
        found.append(cut | {"t": 0.5, "seconds": LEASE_TTL_S + 2})
    for deploy in [each for each in events if each.get("fault") == "deploy"][:1]:
        call = {"do": "call", "name": "call", "how": "call", "catch": 0, "unnamed": 1, "kinds": [*RENAMED]}
        call["plans"] = [[{"do": "sleep", "name": "sleep", "seconds": 8}]]
        for seconds in (1, 2, 3):  # one of the retries has to meet the new code
            plan = [{"do": "gather", "name": "gather", "items": [call, failing | {"seconds": seconds}]}]
            found.append(run | {"kind": "retried", "plan": plan, "t": max(0, deploy["t"] - 1)})
    return [each | {"id": f"a{number}"} for number, each in enumerate(found)]


def _cancel_while_sending(after_ms: int) -> list[Item]:
    """Return a plan that cancels a workflow just as it is sent, and calls the next one from a branch."""
    step = {"do": "step", "name": "step", "seconds": 0}
    call = {"do": "call", "how": "workflow", "catch": 1, "unnamed": 1, "kinds": ["simple"]}
    lost, won = (
        call | {"name": name, "plans": [[step | {"name": name}], [step]]} for name in ("call0", "call1")
    )
    return [
        {
            "do": "race",
            "name": "race",
            "items": [lost, step | {"name": "race0", "seconds": after_ms / 1_000}],
            "first": 1,
        },
        {"do": "shield", "name": "shield", "items": [won, step], "timeout": 1},
    ]


def _meetings_with_operators(events: list[Event]) -> list[Event]:
    """Return runs that an operator meets after an outer step, in a wait, and after the undoing of a keyed step."""
    step = {"do": "step", "name": "step", "seconds": 0}
    slow = step | {"name": "slow", "seconds": 8}
    wait = {"do": "wait", "name": "wait"}
    meetings = {
        "nested": ({"do": "nested", "name": "nested", "items": [step]}, {4: "save_history"}),
        "as_completed": (
            {"do": "as_completed", "name": "all", "items": [wait, slow | {"name": "step"}]},
            {4: "cancel"},
        ),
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
    if '"local": 1' in json.dumps([each for each in events if each.get("id") == "r8"]):
        found += [*_late_deeds(), *_conversation()]
    return found


def _late_deeds() -> list[Event]:
    """Return workflows with a deed: one is cancelled again before its rerun begins, one above a late registration."""
    deed = {"do": "step", "name": "deed", "seconds": 0, "undo": "after"}
    slow, call = {"do": "step", "name": "slow", "seconds": 4}, {"do": "call", "how": "call", "catch": 0}
    plan = [slow, deed]
    for name in ("call1", "call0"):
        plan = [call | {"name": name, "kinds": ["simple"], "plans": [plan]}]
    flow = {"act": "submit_workflow", "namespace": "default", "kind": "simple", "plan": [], "join": "all"}
    operations = [("again", 1, "cancel"), ("again", 2, "rerun"), ("again", 3, "cancel")]
    operations.append(("above", 1, "cancel_workflow"))
    return [
        flow | {"id": "again", "plans": [[deed, slow]]},
        flow | {"id": "above", "plans": [[deed, *plan]]},
        *({"act": "operate", "run": run, "t": at, "ops": [{"op": op, "x": 0}]} for run, at, op in operations),
    ]


def _conversation() -> list[Event]:
    """Return a run whose rerun goes back to its first life, and gets messages before it has begun anew again."""
    deed = {"do": "step", "name": "deed", "seconds": 3, "undo": "after"}
    inbox = {"do": "inbox", "name": "inbox", "count": 1, "timeout": 10, "anew": 1}
    operations = {1: "signal", 6: "cancel", 20: "rerun", 21: "signal", 26: "signal"}
    return [
        {"act": "submit", "id": "chat", "namespace": "default", "kind": "simple", "plan": [deed, inbox]},
        *(
            {"act": "operate", "run": "chat", "t": at, "ops": [{"op": op, "x": 1, "wait": "inbox"}]}
            for at, op in operations.items()
        ),
    ]


def sagas() -> list[Event]:
    """Return sagas that are rerun: with a step that is undone in part, with inner steps, and from before an inbox."""

    def book(name: str, refusals: int = 0) -> Event:
        return {"do": "book", "name": name, "seconds": 0, "refusals": refusals}

    mail = {"do": "mail", "name": "mail", "way": "get", "hops": [book("unused")]}
    plans = {
        "g3": [{"do": "pair", "name": "g3", "hops": [book("g3p"), book("g3q", refusals=1)]}],
        "g4": [{"do": "bundle", "name": "g4", "hops": [book("g4p"), book("g4q"), book("g4s")]}],
        "g5": [book("g5p"), book("g5q"), mail],
    }
    return [
        {"act": "submit_saga", "id": run, "namespace": "default", "mail": [0.5] * (mail in plan)}
        | {"plan": [*plan, {"do": "sleep", "name": "last", "refusals": 1}]}
        | {"moves": [[2, "cancel"], [2, "rerun_from" if mail in plan else "rerun"], [2, "rerun"]]}
        for run, plan in plans.items()
    ]


def cancelled_twice(at: float) -> list[Event]:
    """Return a run that a bulk cancel ends, and the same cancel again while it is undone."""
    deed = {"do": "step", "name": "deed", "seconds": 2, "undo": "before"}
    plan = [deed, {"do": "sleep", "name": "nap", "seconds": 8}]
    cancel = {"op": "cancel_many", "x": 0, "page": {"limit": 100, "kind": "simple"}}
    return [
        {"act": "submit", "id": "twice", "namespace": "default", "kind": "simple", "t": at, "plan": plan},
        *({"act": "operate", "namespace": "default", "t": at + after, "ops": [cancel]} for after in (3, 4)),
    ]


def caught_call(at: float) -> list[Event]:
    """Return a saga that goes on without a failed call, and a bulk rerun while it sleeps."""
    called = [{"do": do, "name": f"g10.{do[0]}", "seconds": 1, "refusals": 0} for do in ("fail", "book")]
    plan = [
        {"do": "caught", "name": "g10", "kind": "saga", "plans": [called]},
        {"do": "sleep", "name": "last", "refusals": 2},
    ]
    return [
        {"act": "submit_saga", "id": "g10", "namespace": "default", "t": at, "plan": plan, "moves": []},
        {"act": "operate", "namespace": "default", "t": at + 3, "ops": [{"op": "rerun_many", "x": 0}]},
    ]
