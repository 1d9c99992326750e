"""Scenarios with few ordinary runs and many of the rare parts and setups, so that these meet each other."""

from __future__ import annotations

import json
import random
from collections.abc import Callable

from tests.simulator import bursts, scenarios
from tests.simulator.drawer import Event, draw_operation

TRIES_MAX = 60
DISTURBANCES = (["rerun"], ["rerun", "rerun", "cancel"], ["rerun", "start_over", "revoke", "fail"])


class _Dense(scenarios.Mix):
    submissions = 4
    setup_share_min = 0.4

    def draw_rare(self, part: Callable[..., list[Event]], seed: str, *arguments: object) -> list[Event]:
        """Return each part in half of the scenarios, from the first variant of the seed that has it."""
        if random.Random(f"{seed}/{part.__module__}.{part.__name__}").random() < 0.5:
            return []
        variants = (part(f"{seed}.{number}", *arguments) for number in range(TRIES_MAX))
        return next(filter(None, variants), [])


def draw(seed: str) -> list[Event]:
    chance, events = random.Random(f"{seed}/dense"), scenarios.draw(seed, _Dense())
    callers = [each for each in events if _is_disturbed(each) and chance.random() < 0.6]
    events += [event for caller in callers for event in _disturb_calls(chance, caller)]
    return events + (bursts.draw_faults(chance) if chance.random() < 0.3 else [])


def _is_disturbed(event: Event) -> bool:
    """Whether an event submits a caller, of the ordinary runs, pipelines, second tries or revived runs."""
    return event["act"] == "submit" and event["id"][0] in "rpuv" and '"call"' in json.dumps(event)


def _disturb_calls(chance: random.Random, caller: Event) -> list[Event]:
    """Return operators that rerun called tasks while their caller goes on."""
    names, event = chance.choice(DISTURBANCES), {"act": "operate", "run": caller["id"], "to_any": 1}
    times = (
        caller.get("t", 0) + chance.randrange(15) + chance.choice([0, 0.003, 0.01, 0.5]) for _ in range(8)
    )
    return [
        event | {"t": at, "below": chance.randrange(10**6), "ops": [draw_operation(chance, names)]}
        for at in times
    ]
