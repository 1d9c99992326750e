"""Fairness keys: inside a lane and priority, work of different keys takes turns.

Each execution with a key gets a place among the others when it becomes eligible, as an instant by which claims order
work anyway. What place that is follows from `rules.fairness`.
"""

from __future__ import annotations

import msgspec

from flowfabric.contract import ids, limits
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution_records import ExecutionDefinition


class Placing(msgspec.Struct, frozen=True):
    """A request for places in a queue at one priority."""

    namespace: str
    lane: str
    priority: int
    key: str
    step_ms: int
    """Above 0: take the key's next place, so far behind its latest; below: give one back; 0: tell the best one."""


def check_fairness(key: str | None, weight: float | None) -> None:
    """Refuse a malformed key or weight, and a weight without a key."""
    if key is not None:
        if not key:
            raise InvalidInput("a fairness key must not be empty", field="fairness_key")
        ids.check_text(key, "fairness_key", limits.FAIRNESS_KEY_BYTES_MAX)
    if weight is not None:
        if key is None:
            raise InvalidInput("a weight needs a fairness_key to belong to", field="weight")
        if not limits.WEIGHT_MIN <= weight <= limits.WEIGHT_MAX:
            raise InvalidInput(
                f"weight must be {limits.WEIGHT_MIN} to {limits.WEIGHT_MAX}, not {weight}", field="weight"
            )


def step_ms(weight: float | None) -> int:
    """Return how far behind the former place of its key work of this weight stands."""
    return round(limits.FAIRNESS_STEP_MS / (weight or 1.0))


def placing(definition: ExecutionDefinition, priority: int, sign: int) -> Placing:
    """Return what is asked for an execution with a key: a place (1), to take one back (-1), or the best one (0)."""
    assert definition.fairness_key is not None, "it has a fairness key"
    step = sign * step_ms(definition.weight)
    return Placing(definition.namespace, definition.lane, priority, definition.fairness_key, step)
