"""Whether what is stored of a schedule will have its runs created: its timer, and its name."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKind
from flowfabric.contract.ids import ExecutionId
from flowfabric.rules.carrying import plan_of
from flowfabric.rules.ordered_names import COUNT_KEY, NAMES
from flowfabric.rules.timing import Plan
from flowfabric.rules.view import View

WOKEN: Final = "S26 schedules are woken"
_LATE_MAX_MS: Final = max(limits.SCHEDULE_STARTED_WITHIN_MS, limits.SCHEDULE_RETRY_MS)
"""After a start or a failed one, the schedule is checked again within this time, whatever is due meanwhile."""


def audit(view: View, execution_id: ExecutionId, registry_id: ExecutionId) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with what an execution keeps for schedules: the name of one or of its namespace, and how."""
    subject = view.get(execution_id)
    if subject is None:
        return
    plan = plan_of(view, subject)
    if plan is not None:
        yield from _check_timer(plan, subject.record.settle_at_ms, view.now_ms)
        registry = view.get(registry_id)
        key = (DocumentKind.NAMED, plan.says.name)
        if registry is None or view.document(registry, key) is None:
            yield plan.says.name, "it runs, and no list has its name"
    view.need(NAMES)
    count = subject.documents.get(COUNT_KEY)
    names = sum(kind is DocumentKind.NAMED for kind, _ in subject.documents) - 1
    if count is not None and int(count) != names:
        yield subject.definition.namespace, f"it counts {int(count)} schedules and names {names}"


def _check_timer(plan: Plan, wakes_at_ms: int | None, now_ms: int) -> Iterator[tuple[str, str]]:
    if plan.pause is not None:
        return
    if wakes_at_ms is None:
        yield plan.says.name, "it is not paused, and has no timer"
        return
    due_ms = next(plan.times.after(plan.after_ms), now_ms)
    if wakes_at_ms > max(due_ms, now_ms + _LATE_MAX_MS):
        yield plan.says.name, f"its timer is {wakes_at_ms - due_ms} ms after its next instant"
