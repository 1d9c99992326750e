"""Breaks the reference cycles of an ended attempt, so that its values are freed at once.

The garbage collector counts objects, not bytes. It would keep the inputs, results and tracebacks of hundreds of
attempts. It still gets an attempt of which a part goes on, such as a thread or a branch.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from flowfabric.contract.payloads import Payload
from flowfabric.worker.attempt import CURRENT, Attempt, Outcome
from flowfabric.worker.branches import INTERCEPTED
from flowfabric.worker.errors import PauseRequested
from flowfabric.worker.running import RunningAttempt
from flowfabric.worker.steps import Steps

_NO_INPUT: Final = Payload(b"")
_OF_ATTEMPT: Final = (
    *("steps", "written", "log_lines", "names_by_input", "find_room"),
    *("fatal", "branches", "cancelled_task", "replays"),
)
"""The optional parts that lead back to an attempt. A late call of its context makes new ones."""
_OF_STEPS: Final = (
    *("sequencer", "failures", "failed_branches", "cleanups", "_cancels", "_large", "unseen"),
    *("waits", "inboxes", "recounts", "undos", "reuse"),
)
"""The parts that lead back to its steps. A late call is refused before it needs one."""


def free(attempt: RunningAttempt) -> None:
    """Free an attempt and its replays of ended runs, unless a part of them goes on."""
    if attempt.reporting is not None or attempt.runner is None or not attempt.runner.done():
        return
    steps: Steps | None = attempt.steps
    if steps is not None and (pump := steps.sequencer.pump) is not None:
        pump.add_done_callback(lambda _: free(attempt))  # a quick report has overtaken its last rounds
        return
    if _goes_on(attempt) or any(map(_goes_on, attempt.replays)):
        return
    for each in attempt.replays:
        _cut(each)
        each.own_task = None  # its context has the replay
    _cut(attempt)
    attempt.variables.run(_leave_handler)
    attempt.held.on_lost = lambda _: None


def _goes_on(attempt: Attempt) -> bool:
    if attempt.threads or (attempt.own_task is not None and not attempt.own_task.done()):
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


def _cut(attempt: Attempt) -> None:
    steps: Steps | None = attempt.steps
    if steps is not None:
        steps.sequencer.causes.clear()
        for name in _OF_STEPS:
            delattr(steps, name)
    parts = vars(attempt)
    for name in _OF_ATTEMPT:
        parts.pop(name, None)
    # Copies of the context keep the attempt itself, as in a cancelled timer or a pooled connection.
    attempt.held.lease = replace(attempt.lease, input=_NO_INPUT)
    attempt.outcome = Outcome(None)
    attempt.pause = attempt.pause and PauseRequested(None)
    attempt.calls, attempt.writes = [], None


def _leave_handler() -> None:
    CURRENT.set(None)
    INTERCEPTED.set(None)
