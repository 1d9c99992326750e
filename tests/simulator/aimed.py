"""Faults of the store that are aimed at one operation, each with the runs that it needs."""

from __future__ import annotations

import random

from tests.simulator import meetings
from tests.simulator.drawer import SECONDS, Event


def draw(seed: str) -> list[Event]:
    return [*_lost_admission(seed), *_lost_frames(seed), *_lost_batch(seed), *_locked_store(seed)]


def _locked_store(seed: str) -> list[Event]:
    chance = random.Random(f"{seed}/lock")
    at, seconds = chance.randrange(1, 20), chance.choice([11.5, 11.5, 14, 25])
    if seconds < 14:
        at += 2 * SECONDS  # in a busy store other timers fail first, and show the outage
    plan = [{"do": "step", "name": "step", "seconds": 8}]
    run = {"act": "submit", "namespace": "default", "kind": "simple", "t": at - 0.1, "plan": plan}
    runs = [run | {"id": f"locked{number}"} for number in range(8)]
    fault = {"act": "fault", "fault": "locked_store", "t": at, "seconds": seconds}
    return [*runs, fault] * (chance.random() < 0.06)


def _lost_admission(seed: str) -> list[Event]:
    plan = [{"do": "spend", "name": "spend", "tokens": 1, "seconds": 1}]
    run = {"act": "submit", "id": "unadmitted", "namespace": "default", "kind": "paid", "t": 0, "plan": plan}
    fault = {"act": "fault", "fault": "lose_admission", "t": 0}
    return [run, fault] * (random.Random(f"{seed}/admission").random() < 0.04)


def _lost_frames(seed: str) -> list[Event]:
    run = {"act": "submit", "id": "speaker", "namespace": "default", "kind": "simple", "t": 0}
    fault = {"act": "fault", "fault": "lose_frames", "t": 0}
    return [run | {"plan": meetings.SPEECH}, fault] * (random.Random(f"{seed}/frames").random() < 0.04)


def _lost_batch(seed: str) -> list[Event]:
    plans = [[{"do": "step", "name": "batched", "seconds": 0}]] * 12
    flow = {
        "act": "submit_workflow",
        "id": "batched",
        "namespace": "default",
        "kind": "simple",
        "join": "all",
    }
    fault = {"act": "fault", "fault": "lose_batch", "t": SECONDS}
    events = [
        flow | {"t": SECONDS, "plan": plans[0], "plans": plans},
        fault,
        {"act": "set_up", "small": "parts"},
    ]
    return events * (random.Random(f"{seed}/batch").random() < 0.04)
