"""`on_changed_steps="ask"`: a person decides whether a new step is one that the run has done under another name."""

from __future__ import annotations

import asyncio
from itertools import takewhile
from typing import Any, Final

import msgspec

from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.payloads import Payload
from flowfabric.contract.relations import UNDOES_TAG, called_by
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.worker.changed_steps import (
    CANDIDATES_MAX,
    FORMER,
    find_open_calls,
    is_stored,
    known_name,
    left_of,
    name_beside,
)
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.step_records import (
    QUESTION,
    is_budget_question,
    name_left_open,
    tried_name,
)
from flowfabric.worker.steps import Steps

_SUSPECT: Final = ": perhaps"


async def suspect_of(steps: Steps, name: str) -> str | None:
    """Return the step that a new one may be a renaming of. It is stored, so that each start asks the same question."""
    kept = await steps.journal.read()
    stored, entry = kept.steps, name_beside(name, _SUSPECT)
    if entry in stored:
        former = msgspec.json.decode(stored[entry].payload.data, type=str)
        is_left = is_stored(steps, kept, former) and not steps.was_requested(tried_name(former, stored))
        return former if is_left else None
    left = left_of(steps) + _find_rejected(steps, kept)
    if not left or name in kept.repeated or (missing := await _find_missing(steps, kept)) is None:
        return None
    left = [each for each in left if tried_name(each, stored) in missing] or left
    former = left[0]
    if steps.run.is_branched:  # the order of branches says nothing, but their names have their items
        former = max(left, key=lambda each: _count_alike(name, tried_name(each, stored)))
    await steps.note(entry, former)
    return former


def _count_alike(one: str, other: str) -> int:
    """Count the characters that two names share at their beginnings and ends."""
    ends = (zip(one, other, strict=False), zip(one[::-1], other[::-1], strict=False))
    return sum(1 for pairs in ends for _ in takewhile(lambda pair: pair[0] == pair[1], pairs))


def note_rejection(steps: Steps, kept: StoredJournal, former: str) -> None:
    """Keep a step under suspicion: the rejected one may have been added just before its renaming."""
    steps.departures.rejected[former] = not _is_behind(steps, kept)


def _find_rejected(steps: Steps, kept: StoredJournal) -> list[str]:
    """Name the steps that get another question."""
    if not steps.departures.rejected or not _is_behind(steps, kept):
        return []
    notes = [each.payload.data for name, each in kept.steps.items() if name.endswith(_SUSPECT)]
    names = (
        each for each in steps.departures.rejected if not steps.was_requested(tried_name(each, kept.steps))
    )
    return [each for each in names if notes.count(msgspec.json.encode(each)) < CANDIDATES_MAX]


def _is_behind(steps: Steps, kept: StoredJournal) -> bool:
    """Say whether the run had reached a step or wait that lies ahead. Each new step before that is new code."""
    keys = (key for key, each in kept.waitpoints.items() if not (each.is_early or key in steps.inboxes))
    own = (called_by(key) or key for key in keys if not (key.endswith(QUESTION) or is_budget_question(key)))
    return bool(left_of(steps)) or not all(
        steps.was_requested(each) or each in steps.departures.decided for each in own
    )


async def _find_missing(steps: Steps, kept: StoredJournal) -> set[str] | None:
    """Try the task out, and name the stored steps that it passes by. None: the new step is only one more."""
    # Imported here because it tries tasks out, and so needs what runs them.
    from flowfabric.worker.history import read_history  # noqa: PLC0415
    from flowfabric.worker.history_check import play  # noqa: PLC0415

    run: Any = steps.run
    missing: set[str] = set()
    try:
        history = await read_history(run.reads, run.lease.execution_id, steps.now_ms())
    except FlowFabricError:  # this worker may not read it
        return missing
    played = await asyncio.to_thread(
        play, history, run.task, repeated=kept.repeated, on_missing=missing.update
    )
    return None if played.outcome == "goes_on" else missing


def question_about(name: str, former: str) -> tuple[str, str]:
    """Return how a person is asked about a new step: the name of the wait, and the text."""
    return name_beside(name, QUESTION), (
        f"The code of this task has changed: it comes to {name!r}, which is new, where this run has done "
        f"{former!r}. Approve to take the result of {former!r} for {name!r}, which does not "
        f"run then. Reject to run {name!r} as a new step."
    )


async def approve_renaming(steps: Steps, name: str, former: str) -> None:
    """Have a new name stand for a former one from now on, also in `ctx.undo`: one payment has one refund."""
    steps.departures.rejected.pop(former, None)
    steps.departures.renamed[name] = former
    await known_name(steps, name)  # first: after a crash here, the next start comes to the answer again
    entry = StepDone(name=name_beside(name, FORMER), payload=Payload(msgspec.json.encode(former), NOTE))
    await steps.sequencer.store(entry)


async def note_open_calls(steps: Steps) -> None:
    """Store that these calls are passed by. Else each later start would suspect its new steps, too."""
    if not steps.run.is_past and UNDOES_TAG not in steps.run.lease.tags:
        for name in find_open_calls(steps):
            await steps.note(name_left_open(name), "")
