"""An operator reruns a completed saga from one of its steps, and cancels it. Only the new bookings are released."""

from __future__ import annotations

import json
import random
import re
from typing import Any

from flowfabric.contract.states import TERMINAL_STATES, PublicState
from tests.simulator import sagas
from tests.simulator.history import History
from tests.simulator.loop import pause
from tests.simulator.persisting import try_once

SHARE = 0.15


def draw(seed: str) -> list[dict[str, Any]]:
    """Return such a saga, or none. It has no failures of its own, and no loop: that is undone as a whole."""
    chance = random.Random(f"{seed}/successes")
    if chance.random() > SHARE:
        return []
    text = json.dumps([*sagas.draw_plan(chance, "u0", 1), *sagas.draw_plan(chance, "u1", 1)])
    text = (
        re.sub(r'"refusals": \d', '"refusals": 0', text)
        .replace('"fail"', '"book"')
        .replace('"loop"', '"pair"')
    )
    plan = [*json.loads(text), {"do": "sleep", "name": "last", "refusals": 1}]
    again = [chance.randrange(1_000), *chance.choices([0.001, 0.5, 1.5, 3.5], k=chance.randint(1, 2))]
    return [
        {
            "act": "submit_saga",
            "id": "u",
            "namespace": "default",
            "plan": plan,
            "moves": [],
            "again": again,
            "t": 0,
        }
    ]


async def operate(run: Any, step: int, *cancels_after_s: float) -> None:
    for _ in range(60):
        if (state := await try_once(run.state())) in TERMINAL_STATES:
            break
        await pause(1)
    if state is not PublicState.COMPLETED or not (steps := await try_once(run.steps())):
        return
    History.current.note("success", run.id, bookings=await try_once(run.result()) or [])
    from_step = steps[step % len(steps)].name
    for seconds in cancels_after_s:
        await try_once(run.rerun(from_step=from_step))
        await pause(seconds)
        await try_once(run.cancel())
        await pause(12)
        from_step = ""


def check_success_stays(outcome: Any, history: History) -> None:
    released = {note.booking for note in history.notes["released"]}
    for note in history.notes["success"]:
        if note.run not in outcome.runs or outcome.may_be_forgotten(note.run):
            continue
        # A rerun from the middle of a bundle passes its first booking to a new registration.
        if gone := released.intersection(each for each in note.bookings if not each.split()[1].endswith("p")):
            history.violate("a rerun has undone a success", sorted(gone), note.run)
        attempts = outcome.runs[note.run].attempts
        if not history.faults and sum(each.state.value == "ended_success" for each in attempts) == 1:
            own = [each for each in history.notes["booked"] if each.run == note.run]
            # A loser of the success may have booked, and come to its registration only in the rerun.
            earlier = {each.booking for each in (*own, *history.notes["books"]) if each.t <= note.t}
            if lost := {each.booking for each in own} - earlier - released:
                history.violate("a booking of a rerun is forgotten", sorted(lost), note.run)


CHECKS = [check_success_stays]
