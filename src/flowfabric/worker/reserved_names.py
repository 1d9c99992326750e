"""Warnings of names that a later start takes for another entry: for one of the engine, or for an inner step."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flowfabric.backends.losses import WRITTEN
from flowfabric.contract.relations import called_by
from flowfabric.contract.step import BEGUN_ANEW, FORGOTTEN, INPUT, KEY, TO_UNDO, find_outer_step
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.journal import DETOUR
from flowfabric.worker.replay.timers import EXPIRED
from flowfabric.worker.step_records import names_of_cleanup
from flowfabric.worker.task_output import TaskLog

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

_PREFIXES: Final = (DETOUR, EXPIRED, FORGOTTEN, INPUT, KEY, TO_UNDO, WRITTEN)
_SUFFIXES: Final = frozenset(
    (
        "came",
        "first arguments",
        "formerly",
        "inside",
        "left open",
        "perhaps",
        "given up",
        *names_of_cleanup("given up"),
    )
)
"""Of the notes about a step, after its name and a colon."""


def warn_if_like_a_call(run: Attempt, name: str) -> None:
    """Warn of a wait whose name has the form of a call's waitpoint."""
    if called_by(name) is not None:
        TaskLog(run).warning(
            f"{name!r} is in no list of approvals, and takes no signal by its name: such names belong to calls. Give "
            "the wait one that does not end in ~ and a number"
        )


def warn_if_like_a_note(steps: Steps, name: str) -> None:
    """Warn of a step that a later start would take for a note."""
    other, _, suffix = name.rpartition(": ")
    if (
        name == BEGUN_ANEW
        or name.startswith(_PREFIXES)
        or (suffix in _SUFFIXES and steps.was_requested(other))
    ):
        TaskLog(steps.run).warning(
            f"step {name!r} is named like the engine's own entries, so the next start may fail or repeat it: rename it"
        )


def warn_if_used_inside(steps: Steps, name: str) -> None:
    """Warn of a stored name that a finished step has used. Without a new start between them, it fails the run."""
    kept = steps.journal.kept
    if kept is None or name not in kept.inside_finished or steps.run.is_past:
        return
    line = [name]
    while line[-1] in kept.inside_finished and (outer := find_outer_step(line[-1], kept.steps)) not in line:
        line.append(outer or "")
    # Else changed code has moved it out.
    if any(each in steps.names or each in kept.after_failures for each in line[1:]):
        TaskLog(steps.run).warning(
            f"{name!r} does not run: step {line[1]!r} has used that name before, and its result counts. If this is "
            "other work, give it a name of its own"
        )
