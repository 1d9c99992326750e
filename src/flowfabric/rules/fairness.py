"""Places in line: how work of different fairness keys takes turns inside a lane and priority.

A place is an instant. Work of one key stands a step behind what the key was given last, a shorter one if its weight is
greater, so that equal steps of all keys come up together. A key that has nothing left there begins near the best place
that waits, and those that begin so stand in the order in which they came, however many follow. As soon as nobody
waits, everything is forgotten and places begin at now again.

Stores remember by lane and priority the latest place of each key, and the latest at which a key has begun: the front.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.execution import ExecutionRecord
from flowfabric.contract.indexing import is_ready
from flowfabric.contract.states import FRESH, EligibilityState, LifecyclePhase, TerminalOutcome

_NOT_YET: Final = frozenset(
    {EligibilityState.NOT_ELIGIBLE_UNTIL_TIME, EligibilityState.BLOCKED_BY_DEPENDENCIES}
)


class Placement(msgspec.Struct, frozen=True):
    """A place that was given, and what the front is from then on."""

    at_ms: int
    front_ms: int


def place(
    step_ms: int, *, head_ms: int | None, front_ms: int | None, last_ms: int | None, now_ms: int
) -> Placement:
    """Give a key its next place while others wait.

    `head_ms` is the best place that waits; None: more urgent work hides it. The other two are None when nothing is
    remembered.
    """
    base = max((head_ms or 0) - limits.FAIRNESS_STEP_MS, front_ms or 0) or now_ms
    at_ms = max(base + 1, (last_ms or 0) + step_ms)
    front_ms = at_ms if at_ms == base + 1 else base
    return Placement(min(at_ms, now_ms + limits.FAIRNESS_AHEAD_MAX_MS), front_ms)


def begin(now_ms: int) -> Placement:
    """Give the first place where nobody waits; what was remembered is forgotten."""
    return Placement(now_ms, now_ms)


def is_in_line(record: ExecutionRecord) -> bool:
    """Say whether an execution has a place and has not used it: it could run, or only an operator holds it back."""
    state = record.state
    return (
        state.lifecycle_phase is LifecyclePhase.RUNNABLE
        and state.attempt_state in FRESH
        and state.eligibility_state not in _NOT_YET
    )


def takes_place(before: ExecutionRecord | None, after: ExecutionRecord) -> bool:
    """Say whether an execution is to be given a place; `before` is None when it is new.

    Who was leased and is turned back before it ran has its place still.
    """
    if not is_in_line(after):
        return False
    if before is None or before.priority != after.priority:
        return True
    return not is_in_line(before) and before.state.lifecycle_phase is not LifecyclePhase.ACTIVE


def gives_back(before: ExecutionRecord, after: ExecutionRecord) -> bool:
    """Say whether its place is free for others of its key: it moves elsewhere, or was cancelled before it ran."""
    if not is_in_line(before):
        return False
    if after.state.lifecycle_phase is LifecyclePhase.TERMINAL:
        return after.state.terminal_outcome is TerminalOutcome.CANCELLED
    return after.state.lifecycle_phase is LifecyclePhase.RUNNABLE and (
        not is_in_line(after) or before.priority != after.priority
    )


def rejoin(before: ExecutionRecord, after: ExecutionRecord) -> ExecutionRecord:
    """Return the record as it stands in line: who had a turn and can be claimed again stands no further back than now.

    Whom it had stood behind may be gone, and places have begun anew.
    """
    if (
        after.eligible_since_ms <= after.last_mutation_at_ms
        or after.attempt is None
        or after.state.attempt_state in FRESH
        or not is_ready(after)
        or is_ready(before)
    ):
        return after
    return replace(after, eligible_since_ms=after.last_mutation_at_ms)
