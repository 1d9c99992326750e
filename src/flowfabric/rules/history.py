"""Finished runs over time and by task: pure functions of the runs or counts that a store found.

A store that keeps counts keeps them by the minute, so every answer begins with a whole one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from flowfabric.contract.attempt import Failure
from flowfabric.contract.execution import ExecutionHistory, ExecutionsOverTime, KindHistory
from flowfabric.contract.execution_overviews import SLICES_MAX
from flowfabric.contract.ids import ExecutionId, Kind, Namespace

MINUTE_MS: Final = 60_000
TIMED_MAX: Final = 1_000
"""So many of the latest that succeeded say how long a task takes."""
TIMED_MIN: Final = 50
TIMED_OF_ALL: Final = 20_000
"""About so many are looked at over all tasks."""


class RunEnd(NamedTuple):
    """An execution that succeeded, failed or ran out of time."""

    execution_id: ExecutionId
    namespace: Namespace
    kind: Kind
    started_at_ms: int | None
    completed_at_ms: int
    failure: Failure | None
    """None: it succeeded."""


class EndCount(NamedTuple):
    """How many executions of a task ended in one slice of time, and how."""

    slice: int
    kind: Kind
    completed: int
    failed: int


class Took(NamedTuple):
    """How long an execution took that succeeded."""

    took_ms: int
    execution_id: ExecutionId


class Slices(NamedTuple):
    """Time until now in parts of whole minutes."""

    from_ms: int
    size_ms: int
    parts: int

    def of(self, at_ms: int) -> int:
        """Return the slice that an instant lies in."""
        return max(0, min(self.parts - 1, (at_ms - self.from_ms) // self.size_ms))


def minute_of(at_ms: int) -> int:
    """Return the beginning of a minute."""
    return at_ms - at_ms % MINUTE_MS


def slices_since(from_ms: int, now_ms: int, size_ms: int, most: int) -> Slices:
    """Divide the time since an instant into slices of at least `size_ms`, at most so many."""
    from_ms = minute_of(from_ms)
    length_ms = max(1, now_ms + 1 - from_ms)
    size_ms = -(-max(size_ms, -(-length_ms // most)) // MINUTE_MS) * MINUTE_MS
    return Slices(from_ms, size_ms, -(-length_ms // size_ms))


def slices(command: ExecutionHistory, now_ms: int) -> Slices:
    """Divide the time that is asked about."""
    return slices_since(command.from_ms, now_ms, command.slice_ms, SLICES_MAX)


def timed_most(tasks: int) -> int:
    """Return how many runs of each of so many tasks are timed."""
    return max(TIMED_MIN, min(TIMED_MAX, TIMED_OF_ALL // max(1, tasks)))


def over_time(
    found: Iterable[RunEnd], command: ExecutionHistory, now_ms: int, since_ms: int
) -> ExecutionsOverTime:
    """Count executions by slice of time and by task; `since_ms`: from when on all were found."""
    divided = slices(command, now_ms)
    wanted = [one for one in found if one.completed_at_ms >= divided.from_ms]
    wanted.sort(key=lambda one: one.completed_at_ms, reverse=True)
    took: dict[Kind, list[Took]] = {}
    for one in wanted:
        timed = took.setdefault(one.kind, [])
        if one.failure is None and one.started_at_ms is not None and len(timed) < TIMED_MAX:
            timed.append(Took(one.completed_at_ms - one.started_at_ms, one.execution_id))
    counted = (
        EndCount(divided.of(one.completed_at_ms), one.kind, one.failure is None, one.failure is not None)
        for one in wanted
    )
    return add_up(counted, took, divided, since_ms)


def add_up(
    counted: Iterable[EndCount], took: Mapping[Kind, Sequence[Took]], divided: Slices, since_ms: int = 0
) -> ExecutionsOverTime:
    """Add up counts by slice, given how long the latest of each task took."""
    completed, failed = [0] * divided.parts, [0] * divided.parts
    kinds: dict[Kind, tuple[int, int]] = {}
    for one in counted:
        completed[one.slice] += one.completed
        failed[one.slice] += one.failed
        before = kinds.get(one.kind, (0, 0))
        kinds[one.kind] = before[0] + one.completed, before[1] + one.failed
    return ExecutionsOverTime(
        from_ms=divided.from_ms,
        slice_ms=divided.size_ms,
        since_ms=max(divided.from_ms, since_ms),
        completed=tuple(completed),
        failed=tuple(failed),
        kinds=tuple(_kind(kind, *kinds[kind], sorted(took.get(kind, ()))) for kind in sorted(kinds)),
    )


def _kind(kind: Kind, completed: int, failed: int, took: Sequence[Took]) -> KindHistory:
    def at(share: float) -> int | None:
        return took[min(len(took) - 1, int(len(took) * share))].took_ms if took else None

    return KindHistory(
        kind=kind,
        completed=completed,
        failed=failed,
        median_ms=at(0.5),
        slow_ms=at(0.95),
        longest_ms=took[-1].took_ms if took else None,
        longest_id=took[-1].execution_id if took else None,
    )
