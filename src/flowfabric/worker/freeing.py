"""Breaks the reference cycles of an ended attempt, so that its values are freed at once.

The garbage collector counts objects, not bytes. It would keep the inputs, results and tracebacks of hundreds of
attempts. It still gets an attempt of which a part goes on, such as a thread or a branch.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from flowfabric.contract.payloads import Payload
from flowfabric.worker.attempt import CURRENT, Outcome
from flowfabric.worker.branches import INTERCEPTED
from flowfabric.worker.errors import PauseRequested
from flowfabric.worker.running import RunningAttempt
from flowfabric.worker.steps import Steps

_NO_INPUT: Final = Payload(b"")
_OF_ATTEMPT: Final = (
    *("steps", "written", "log_lines", "names_by_input", "find_room"),
    *("fatal", "branches", "cancelled_task"),
)
"""The optional parts that lead back to an attempt. A late call of its context makes new ones."""
_OF_STEPS: Final = ("sequencer", "failures", "_cancels", "waits", "inboxes", "undos", "reuse")
"""The parts that lead back to its steps. A late call is refused before it needs one."""


def free(attempt: RunningAttempt) -> None:
    """Free an attempt, unless a part of it goes on."""
    if _goes_on(attempt):
        return
    steps: Steps | None = attempt.steps
    if steps is not None:
        steps.sequencer.causes.clear()
        for name in _OF_STEPS:
            delattr(steps, name)
    parts = vars(attempt)
    for name in _OF_ATTEMPT:
        parts.pop(name, None)
    attempt.variables.run(_leave_handler)
    attempt.held.on_lost = _ignore
    # Copies of the context keep the attempt itself, as in a cancelled timer or a pooled connection.
    attempt.held.lease = replace(attempt.lease, input=_NO_INPUT)
    attempt.outcome = Outcome(None)
    attempt.pause = attempt.pause and PauseRequested(None)
    attempt.calls = []


def _goes_on(attempt: RunningAttempt) -> bool:
    if (
        attempt.reporting is not None
        or attempt.runner is None
        or not attempt.runner.done()
        or attempt.threads
    ):
        return True
    if attempt.branches and not all(each.done() for each in attempt.branches):
        return True
    steps: Steps | None = attempt.steps
    return steps is not None and (
        bool(steps.running or steps.tasks)
        or steps.sequencer.is_working
        or steps.waits.is_working
        or (steps.undos is not None and steps.undos.is_working)
        or not all(each.done() for each in steps.keys.values())
    )


def _leave_handler() -> None:
    CURRENT.set(None)
    INTERCEPTED.set(None)


def _ignore(_reason: str) -> None: ...
