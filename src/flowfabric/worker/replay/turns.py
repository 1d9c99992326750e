"""The turns of events, and the time that a replay waits for the request of a stored one."""

from __future__ import annotations

import asyncio
import heapq
import sys
from bisect import bisect_right
from collections.abc import Mapping
from typing import Final, NamedTuple

from flowfabric.contract.relations import called_by
from flowfabric.contract.step import StepInfo, name_inside
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.replay.timers import TimerId
from flowfabric.worker.step_records import is_budget_question, is_requested, turn_of_failure

PATIENCE_MIN_S: Final = 0.01
PATIENCE_MAX_S: Final = 2.0
PATIENCE_FACTOR: Final = 3
"""A branch may take this many times as long as before to request a stored event."""

Turn = tuple[int, ...]
"""Lower turns come first: stored events begin with 0, arrivals with 1."""
NEW: Final[Turn] = (2,)
LAST: Final[Turn] = (3,)
"""Comes when every branch of the handler blocks."""


def stored_turn(step: StepInfo) -> Turn:
    """Return the turn of a stored event."""
    return turn_of_failure(step) or (0, step.turn or step.number)


def just_before(turn: Turn) -> Turn:
    """Return the last turn before that of a stored event."""
    return (0, turn[1] - 1, sys.maxsize)


def cancel_turn(kept: StoredJournal, entry: StepInfo) -> Turn:
    """Return the turn in which a step was given up. A loser waits for a winner that is done again."""
    if not kept.repeated or (kept.redone and kept.redone[0].number < entry.number):
        return stored_turn(entry)
    return (*stored_turn(kept.redone[-1]), sys.maxsize) if kept.redone else LAST


def arrival_turn(at_ms: int) -> Turn:
    """Return the turn of an answer or an expiry that is not stored as a step yet."""
    return (1, at_ms)


class Waiter(NamedTuple):
    """A request for the turn of an event."""

    turn: Turn
    number: int
    """The position of a stored event in the journal."""
    ticket: int
    name: str
    released: asyncio.Future[None]
    is_own: bool
    is_call: bool


class Waiters(list[Waiter]):
    """A heap of requests. Cancelled ones leave it when they come to its top."""

    def push(self, waiter: Waiter) -> None:
        """Add a request."""
        heapq.heappush(self, waiter)

    def first(self) -> Waiter | None:
        """Return the request with the lowest turn."""
        while self and self[0].released.done():
            heapq.heappop(self)
        return self[0] if self else None

    def pop_turn(self, turn: Turn) -> list[Waiter]:
        """Take the waiters of a turn. Consecutive ends of calls share one, so that their results are read together."""
        found: list[Waiter] = []
        only_calls = True
        while (waiter := self.first()) is not None:
            only_calls = only_calls and waiter.is_call
            if waiter.turn != turn and not (found and only_calls):
                break
            found.append(heapq.heappop(self))
        return found


class Expectation(NamedTuple):
    """A stored event that the handler has not requested."""

    turn: Turn
    patience_s: float


def expect_steps(kept: StoredJournal) -> dict[str | TimerId, Expectation]:
    """Return the stored events by name, without timers."""
    ends = sorted(step.finished_at_ms for step in kept.steps.values())
    # The pauses of older entries include the time of undone steps.
    undone_at_ms = max((record.at_ms for record in kept.undone.values()), default=0)
    expected: dict[str | TimerId, Expectation] = {}
    skipped = kept.inside_finished | kept.passed_over
    for name, step in kept.steps.items():
        if name in skipped or kept.first_end_of(name) is not step:
            continue
        waitpoint = kept.waitpoints.get(name)
        if waitpoint is not None and called_by(name) in kept.steps:
            continue  # the wait for a call, whose result is requested instead
        began_ms = step.started_at_ms or (waitpoint.created_at_ms if waitpoint is not None else 0)
        before = bisect_right(ends, began_ms)
        pause_s = (began_ms - ends[before - 1]) / 1_000 if before and began_ms > undone_at_ms else 0.0
        # An inner step is requested only after the replay, when its outer one begins again.
        is_awaited = is_requested(step) and name_inside(name) not in kept.steps
        patience_s = PATIENCE_MIN_S + PATIENCE_FACTOR * pause_s if is_awaited else 0.0
        expected[name] = Expectation(stored_turn(step), patience_s)
    return expected


def find_patience_s(
    kept: StoredJournal, missing: Mapping[str | TimerId, Expectation], *, is_alone: bool
) -> float:
    """Return how long to wait for these requests. `is_alone`: the handler is blocked, and has no known branch."""
    awaited = (each for name, each in missing.items() if not (is_alone and _is_optional(kept, name)))
    return min(PATIENCE_MAX_S, max((each.patience_s for each in awaited), default=0.0))


def _is_optional(kept: StoredJournal, name: str | TimerId) -> bool:
    """Say whether unchanged code may pass an event by. It then does so at every start."""
    return isinstance(name, str) and (is_budget_question(name) or name in kept.after_failures)
