"""Small scenarios in which each fault comes while the cluster recovers from the one before.

Ordinary scenarios spread their faults over 40 seconds, so two of them rarely meet within the second that matters.
"""

from __future__ import annotations

import random

from tests.simulator import scenarios
from tests.simulator.drawer import Event
from tests.simulator.faults import FAULTS, OUTAGE_MAX_S

RUNS = 3
GAPS_S = (0.001, 0.005, 0.02, 0.1, 0.5, 0.99, 1.02, 2)
"""From the end of a fault to the next one."""
BRIEF = ("clock_jump", "kill_children", "stop_worker", "canary", "new_key")
CAPPED = ("store_away", "kill_server", "payloads_away", "failover")
OF_SETUPS = {fault for _, fault, _ in scenarios.FAULTS_OF_SETUPS} | {"deploy"}


def draw(seed: str) -> list[Event]:
    chance, whole = random.Random(f"{seed}/burst"), scenarios.draw(seed)
    submissions = [each for each in whole if each.get("id", "").startswith("r") and "plan" in each]
    events = [each for each in whole if each["act"] == "set_up" or each.get("fault") in OF_SETUPS]
    for run in chance.sample(submissions, RUNS):
        sooner = run["t"] - chance.randrange(min(run["t"], 6) + 1)
        own = (each for each in whole if run["id"] in (each.get("id"), each.get("run")))
        events += [each | {"t": max(0, each["t"] - sooner)} if "t" in each else each for each in own]
    return [*events, *_bystanders(chance), *draw_faults(chance)]


def _bystanders(chance: random.Random) -> list[Event]:
    """Return a run that holds its lease throughout, and one whose timers make the engine look each second."""
    run = {"act": "submit", "namespace": "default", "kind": "simple", "t": 0}
    steps = [{"do": "step", "name": f"step{number}", "seconds": 8} for number in range(4)]
    sleeps = [{"do": "sleep", "name": f"sleep{number}", "seconds": 1} for number in range(8)]
    return [run | {"id": "holder", "plan": steps}, run | {"id": "sleeper", "plan": sleeps}][
        : chance.randint(1, 2)
    ]


def draw_faults(chance: random.Random) -> list[Event]:
    names = chance.sample(sorted(FAULTS.keys() - OF_SETUPS), chance.choice([1, 2, 2, 3]))
    events, at = [], chance.randrange(7) + chance.choice([0, 0.003, -0.019, chance.random()]) % 1
    for name in chance.choices(names, k=chance.randint(2, 5)):
        seconds = chance.choice([0.2, 1, 3, 6, 9.5, 10.5, 12])
        event = {"act": "fault", "fault": name, "t": round(at, 3), "seconds": seconds}
        events.append(event | {"x": chance.randrange(10**6)})
        lasts_s = 0 if name in BRIEF else min(seconds, OUTAGE_MAX_S) if name in CAPPED else seconds
        at += lasts_s * (chance.random() < 0.8) + chance.choice(GAPS_S)
    return events
