"""Warnings of names that the engine gives to its own entries. Tasks that never start again may use them."""

from __future__ import annotations

from typing import Final

from flowfabric.backends.losses import WRITTEN
from flowfabric.contract.relations import called_by
from flowfabric.contract.step import BEGUN_ANEW, FORGOTTEN, INPUT, KEY, TO_UNDO
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.journal import DETOUR
from flowfabric.worker.replay.timers import EXPIRED
from flowfabric.worker.step_records import names_of_cleanup
from flowfabric.worker.steps import Steps
from flowfabric.worker.task_output import TaskLog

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
