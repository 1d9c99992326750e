"""Names of steps and waits that are members of an enum, or of another subclass of `str`, as plain text.

Earlier versions stored the step `pay` with entries such as `Step.PAY: try 2` and `to undo: 1 Step.PAY`. A run that has
such entries keeps the member as its name, and so finds them.
"""

from __future__ import annotations

from collections.abc import Callable

from flowfabric.contract.field_types import plain
from flowfabric.contract.step import key_name
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.steps import Steps


def name_for_step(steps: Steps, name: str) -> str:
    """Return the name for a step, wait, inbox or choice."""
    return _plain_unless(steps, name, _has_notes)


def name_for_undo(steps: Steps, name: str) -> str:
    """Return the name for `ctx.undo`."""
    return _plain_unless(steps, name, _has_undo)


def name_for_key(steps: Steps, name: str) -> str:
    """Return the name for `ctx.step_key`."""
    return _plain_unless(steps, name, _has_key)


def _plain_unless(steps: Steps, name: str, is_stored: Callable[[StoredJournal, str], bool]) -> str:
    text, kept = plain(name), steps.journal.kept
    if text is name or kept is None or (formatted := f"{name}") == text:
        return text
    return name if is_stored(kept, formatted) else text


def _has_notes(kept: StoredJournal, name: str) -> bool:
    return name in kept.stems or f"first of {name}" in kept.stems


def _has_undo(kept: StoredJournal, name: str) -> bool:
    return name in kept.undos_by_name


def _has_key(kept: StoredJournal, name: str) -> bool:
    return key_name(name) in kept.keys
