"""Room in budgets for new work. A refusal is stored like the failure of a step, so later starts take the same way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from flowfabric.contract.step import short_name
from flowfabric.worker.errors import PermanentError
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.replay.first import has_lost
from flowfabric.worker.step_records import failure_in, name_given_up
from flowfabric.worker.steps import Steps

Check = Callable[[], Awaitable[None]]
"""Returns when there is room. Until then it follows the budget's `on_hard_limit`."""

RESERVATIONS: Final[ContextVar[tuple[Check, ...]]] = ContextVar("flowfabric_reservations", default=())
"""Of the enclosing `ctx.reserve` blocks. A replay may have entered one without room."""


def may_lack_room(steps: Steps, name: str) -> bool:
    """Say whether a step needs `find_room`."""
    kept = steps.journal.kept
    is_limited = steps.run.find_room is not None or bool(RESERVATIONS.get())
    return is_limited or kept is None or (bool(kept.steps) and _entry_of(steps, name) in kept.steps)


async def find_room(steps: Steps, name: str) -> None:
    """Begin no step past the limit of a budget. A stored one needs no room, nor one that the handler gives up."""

    async def check() -> None:
        if str(name) not in (stored := (await steps.journal.read()).steps):
            if (steps.name_next_cancel(name) in stored or has_lost()) and not steps.journal.has(name):
                await steps.begin(name)  # it returns only if no cancel comes
                steps.drop(name)
            for reserve in RESERVATIONS.get():
                await reserve()
            if steps.run.find_room is not None:
                await steps.run.find_room()

    await unless_refused(steps, name, check)


async def unless_refused(steps: Steps, name: str, check: Check) -> None:
    """Check for room, or raise the refusal that an earlier start got under this name."""
    if is_in_step():  # the step's own outcome is stored
        return await check()
    entry, refusal = _entry_of(steps, name), None
    stored = (await steps.journal.read()).steps
    if entry not in stored and name_given_up(entry, 1) not in stored:
        try:
            return await check()
        except PermanentError as error:
            refusal = error
    steps.refusals[str(name)] += 1
    if (known := await steps.begin(entry)) is not None:
        failure_in(known).reraise()
    if refusal is None:  # the handler had cancelled this branch at its refusal, and no longer does
        steps.drop(entry)
        return await unless_refused(steps, name, check)
    failed = await steps.fail(entry, steps.now_ms(), refusal)
    failed.__cause__ = refusal
    failed.reraise()


def _entry_of(steps: Steps, name: object) -> str:
    return f"{short_name(str(name))}: no room {steps.refusals[str(name)] + 1}"
