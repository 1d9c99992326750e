"""States as functions see them: tables generated from the contract, and the bounds that functions use.

Nothing here is typed by hand into Lua; `lua_tables` is part of the assembled library.
"""

from __future__ import annotations

from typing import Final

from flowfabric.backends.valkey.keys import CATALOG_CHANNEL
from flowfabric.backends.vectors import NUMBERS, VECTORS
from flowfabric.contract import limits
from flowfabric.contract.change import ChangeName, name_of
from flowfabric.contract.indexing import LISTED_ENDS
from flowfabric.contract.lease import LeaseEvent
from flowfabric.contract.states import (
    ATTEMPT_ENDED,
    ATTEMPT_ENDING,
    DELAYED,
    ELIGIBLE,
    ENDED,
    FRESH,
    LANE_ACCEPTS_CLAIMS,
    LANE_ACCEPTS_CREATES,
    LEASED,
    PUBLIC_STATE_OF_OUTCOME,
    LaneState,
    LeaseEventName,
    LifecyclePhase,
)

Value = str | int | float | bool


def _lua(value: Value) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return f"'{value}'" if isinstance(value, str) else repr(value)


def _table(name: str, entries: dict[Value, str]) -> str:
    inside = ", ".join(f"[{_lua(key)}] = {value}" for key, value in entries.items())
    return f"S.{name} = {{{inside}}}\n"


def lua_tables() -> str:
    """Return the Lua code that defines the table `S` of states and limits."""
    text = "local S = {}\n"
    for short, field in (
        ("phase", "lifecycle_phase"),
        ("ownership", "ownership_state"),
        ("eligibility", "eligibility_state"),
        ("attempt", "attempt_state"),
        ("public", "public_state"),
    ):
        text += _table(
            short, {number: _lua(getattr(vector, field).value) for number, vector in enumerate(VECTORS)}
        )
    listed = {
        number: vector.public_state.value
        for number, vector in enumerate(VECTORS)
        if (
            vector.public_state in LISTED_ENDS
            if vector.lifecycle_phase is LifecyclePhase.TERMINAL
            else vector.lifecycle_phase is not LifecyclePhase.ACTIVE
        )
    }
    text += _table("listed", {number: _lua(state) for number, state in listed.items()})
    text += _table("LISTED_STATES", dict.fromkeys(sorted(set(listed.values())), "true"))
    outcomes = {name.value: ChangeName(state.value) for name, state in PUBLIC_STATE_OF_OUTCOME.items()}
    text += _table("CHANGE_OF_OUTCOME", {name: _lua(change.value) for name, change in outcomes.items()})
    events = {name: name_of(LeaseEvent(at_ms=0, name=name, lease_epoch=0)) for name in LeaseEventName}
    text += _table("CHANGE_OF_EVENT", {name.value: _lua(change or False) for name, change in events.items()})
    text += f"S.CREATED, S.CHANGED = {_lua(ChangeName.CREATED.value)}, {_lua(ChangeName.CHANGED.value)}\n"
    text += f"S.CATALOG_CHANNEL = {_lua(CATALOG_CHANNEL)}\n"
    text += f"S.LEASED = {NUMBERS[LEASED]}\n"
    text += _table("ELIGIBLE", {attempt.value: str(NUMBERS[vector]) for attempt, vector in ELIGIBLE.items()})
    for name, nested in (("DELAYED", DELAYED), ("ENDED", ENDED)):
        outer: dict[Value, dict[str, int]] = {}
        for (first, second), vector in nested.items():
            outer.setdefault(first.value, {})[second.value] = NUMBERS[vector]
        text += _table(
            name,
            {
                key: "{" + ", ".join(f"['{inner}'] = {number}" for inner, number in entries.items()) + "}"
                for key, entries in outer.items()
            },
        )
    text += _table(
        "ENDING",
        {outcome.value: f"{{'{state}', '{reason}'}}" for outcome, (state, reason) in ATTEMPT_ENDING.items()},
    )
    for name, members in (
        ("ATTEMPT_ENDED", ATTEMPT_ENDED),
        ("FRESH", FRESH),
        ("LANE_STATES", LaneState),
        ("LANE_ACCEPTS_CREATES", LANE_ACCEPTS_CREATES),
        ("LANE_ACCEPTS_CLAIMS", LANE_ACCEPTS_CLAIMS),
    ):
        text += _table(name, {member.value: "true" for member in sorted(members)})
    for name in LIMITS:
        text += f"S.{name} = {getattr(limits, name)}\n"
    return text


LIMITS: Final = (
    "LET_IN_UNTIL_MS",
    "RETENTION_DEFAULT_MS",
    "CREATE_MANY_MAX",
    "FAIRNESS_AHEAD_MAX_MS",
    "FAIRNESS_KEYS_MAX",
    "FAIRNESS_STEP_MS",
    "CLAIM_TASKS_MAX",
    "RECLAIM_COUNT_DEFAULT",
    "HISTORY_KEPT",
    "CHANGES_KEPT_MS",
    "ROUTES_PER_LANE_MAX",
    "STREAM_MAXLEN_DEFAULT",
    "SUMMARY_FRAMES_KEPT",
    "SUMMARY_BYTES_MAX",
    "BEST_EFFORT_FRAMES_MIN",
    "BEST_EFFORT_FRAMES_MAX",
    "BEST_EFFORT_RATE_ALPHA",
    "WORKER_KEPT_AFTER_LAPSE_MS",
)
"""Bounds that functions use, by their name in `contract.limits`."""
