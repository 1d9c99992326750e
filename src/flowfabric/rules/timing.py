"""Which instants of a schedule get a run, and when: pure, without executions."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.schedule import CatchUp, Overlap, ScheduleDefinition
from flowfabric.contract.states import PublicState
from flowfabric.contract.timetable import Timetable, timetable


class LastRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The run that was started last."""

    uuid: bytes
    at_ms: int
    ended: PublicState | None = None
    completed_at_ms: int | None = None


class Pause(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The time and the author of a pause."""

    at_ms: int
    actor: str = ""
    reason: str = ""


class Plan(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A schedule as it is stored."""

    says: ScheduleDefinition
    after_ms: int
    """Instants up to this one have been decided about."""
    queue: tuple[int, ...] = ()
    """Due instants whose runs have not begun."""
    live: tuple[bytes, ...] = ()
    """Runs that may still go on, by their uuids."""
    last: LastRun | None = None
    skipped_at_ms: int | None = None
    pause: Pause | None = None
    problem: str = ""
    created_at_ms: int
    changed_at_ms: int
    set_by: str = ""

    @property
    def times(self) -> Timetable:
        """When it is due."""
        return timetable(self.says.expression, self.says.timezone)


def take_in(plan: Plan, now_ms: int, *, is_busy: bool, catch_up: CatchUp | None = None) -> Plan:
    """Decide which of the instants that have come get a run. `is_busy`: an earlier run still goes on."""
    if now_ms <= plan.after_ms:
        return plan
    catch_up = catch_up or plan.says.catch_up
    most = limits.SCHEDULE_CATCH_UP_MAX if catch_up is CatchUp.ALL else 1
    found = plan.times.latest(plan.after_ms, now_ms, most + 1)
    wanted = found[-most:]
    overlap = plan.says.overlap
    is_late = (
        catch_up is CatchUp.NONE and now_ms - wanted[-1] > limits.SCHEDULE_LATE_MAX_MS if wanted else False
    )
    is_in_the_way = overlap is Overlap.SKIP and len(wanted) == 1 and (is_busy or bool(plan.queue))
    if is_late or is_in_the_way:
        wanted = []
    if overlap is Overlap.CANCEL and wanted:
        plan = replace(plan, queue=())
    queue = (*plan.queue, *wanted)[: limits.SCHEDULE_CATCH_UP_MAX]
    skipped = [at_ms for at_ms in found if at_ms not in queue]
    return replace(
        plan,
        after_ms=now_ms,
        queue=queue,
        skipped_at_ms=skipped[-1] if skipped else plan.skipped_at_ms,
    )


_STARTS_ANYWAY: Final = (Overlap.CANCEL, Overlap.ALLOW)


def next_start(plan: Plan, *, is_busy: bool) -> int | None:
    """Return the instant whose run is to begin now."""
    if plan.pause is not None or not plan.queue or (is_busy and plan.says.overlap not in _STARTS_ANYWAY):
        return None
    return plan.queue[0]


def wakes_at(plan: Plan, now_ms: int, *, is_busy: bool) -> int | None:
    """Return when there is something to do about it; the end of a run is told by itself."""
    if plan.pause is not None:
        return None
    if next_start(plan, is_busy=is_busy) is not None:
        return now_ms + (limits.SCHEDULE_RETRY_MS if plan.problem else 0)
    return next(plan.times.after(plan.after_ms), None)
