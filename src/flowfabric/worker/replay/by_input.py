"""Numbered names for steps that a framework begins in any order, as those of graphs or agents side by side.

A note beside each name has a digest of its step's input. A later start gives the name to the step with that input.
Where inputs do not tell steps apart, their order counts, with a warning if any of them have run at the same time.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import nullcontext
from functools import cached_property
from itertools import accumulate
from typing import Final

import msgspec

from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.contract.step import INPUT, StepDone, short_name
from flowfabric.deadlines import drop_error, within
from flowfabric.worker.attempt import CURRENT, Attempt, current_attempt
from flowfabric.worker.changed_steps import unique_name
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.replay.turns import PATIENCE_MAX_S
from flowfabric.worker.step_records import name_given_up
from flowfabric.worker.steps import Steps, steps_of
from flowfabric.worker.task_output import TaskLog

NOTES_MAX: Final = 1_000
"""They share the room of the run's steps."""
PATIENCE_ALONE_S: Final = 0.25
"""The wait for a name's owner where no steps have overlapped. With changing inputs, each start loses that time once."""


class _Note(msgspec.Struct, frozen=True, array_like=True):
    place: str
    """The name without its number."""
    name: str
    digest: str
    is_concurrent: bool
    """Another step of its place was under way."""
    former_try: str = ""
    """The name under which the same work has failed just before."""
    repeats_cuts: bool = False
    """A time limit that has cut that try off does so again. Earlier versions leave it out: idle limits did not."""


class NamesByInput:
    """The names of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, run: Attempt, kept: StoredJournal) -> None:
        self._steps: Final = steps_of(run)
        self._kept: Final = kept
        self._free: Final[defaultdict[str, dict[str, str]]] = defaultdict(dict)
        """By place: the digests of the noted names that this start has not given out, oldest first."""
        self._variants: Final[defaultdict[tuple[str, str], set[str]]] = defaultdict(set)
        """The noted digests, by their place and their first word."""
        self.under_way: Final[dict[str, tuple[str, str]]] = {}
        """Places and digests, by name."""
        self._last_tries: Final[dict[tuple[str, str | None, str], str]] = {}
        """Names, by place, work and digest."""
        self._given_away: Final[set[tuple[str, str]]] = set()
        """Places and digests of the names that other inputs have taken."""
        self._taken: Final = asyncio.Event()
        self._in_order: Final = asyncio.Lock()
        self._notes: int = len(kept.inputs)
        self._is_concurrent: bool = False
        self._has_matched: bool = False
        self._has_warned: bool = False
        self._is_patient: bool = True
        for entry in kept.inputs:
            note = msgspec.json.decode(entry.payload.data, type=_Note)
            self._free[note.place][note.name] = note.digest
            self._variants[note.place, note.digest.partition(" ")[0]].add(note.digest)
            self._is_concurrent |= note.is_concurrent
            is_cut_off = note.repeats_cuts and name_given_up(note.former_try, 1) in kept.steps
            is_replayed = is_cut_off or note.former_try in kept.steps
            if note.former_try in self._free[note.place] and not is_replayed:
                # That failure is forgotten, but this try may have succeeded.
                del self._free[note.place][note.former_try]
                self._steps.calls.take(note.former_try)

    async def take(self, place: str, digest: str, work: str | None) -> str:
        """Take the name that an earlier start gave this input, or else the next free one."""
        free, variants = self._free[place], self._variants[place, digest.partition(" ")[0]]
        fitting = variants if len(variants) == 1 else {digest}
        detours = self._steps.failures.detours
        fit = (
            name for name in free if free[name] == digest or (free[name] in fitting and name not in detours)
        )
        known = next(fit, None)
        self._has_matched |= known is not None
        if known is None and self._expects_owners(place):
            await self._wait_for_owners(place)
            await self._steps.run.admit(begins=True)
        of_detours = {name for name in free if name in detours} if known is None else ()
        name = unique_name(
            self._steps, self._steps.calls.next_free(place, of_detours) if of_detours else known or place
        )
        detours.use(place, name)
        if known is None and (place, digest) in self._given_away:
            self._warn(f"the result of {place!r} has gone to another input: do slow work before it in steps")
        owner = free.pop(name, None)
        if owner is None:
            if name not in self._kept.steps:
                self._note(place, name, digest, work)
        elif known is None and name in self._with_entries:
            self._given_away.add((place, owner))
        elif known is None:  # else a later start would give this result to the former input
            self._note(place, name, digest, work, suffix=f" at {self._steps.run.lease.lease_epoch}")
        self.under_way[name] = place, digest
        if work:
            self._last_tries[place, work, digest] = name
            self._steps.departures.nodes.add(name)
        self._taken.set()
        return name

    @cached_property
    def _with_entries(self) -> set[str]:
        """The stored names, and their beginnings: the steps of an agent follow its name."""
        return {start for name in self._kept.steps for start in accumulate(name.split(": "), "{}: {}".format)}

    def _expects_owners(self, place: str) -> bool:
        """The names of a detour go to no other input, so their owners may come at any time."""
        return self._is_patient and any(
            name not in self._steps.failures.detours for name in self._free[place]
        )

    async def _wait_for_owners(self, place: str) -> None:
        """Let the steps that have names of this place take them first."""
        self._steps.running += 1  # else a wait beside this would suspend the run
        try:
            # An owner may need its turn first. But inputs that never match have no owners, and keep their turns.
            with nullcontext() if self._has_matched else self._steps.sequencer.hold():
                async with self._in_order:
                    while self._expects_owners(place):
                        self._taken.clear()
                        async with within(PATIENCE_MAX_S if self._is_concurrent else PATIENCE_ALONE_S):
                            await self._taken.wait()
        except TimeoutError:
            self._is_patient = False
            if self._is_concurrent and self._steps.run.pause is None:  # a pause holds the owners up
                self._warn(
                    f"{place!r} has another input than before: have a step return times and random values"
                )
        finally:
            self._steps.drop("")

    def _note(self, place: str, name: str, digest: str, work: str | None, suffix: str = "") -> None:
        """Queue the note of a name. It is stored before its step's result, and replaces an earlier one."""
        others = [other for at, other in self.under_way.copy().values() if at == place]
        if work is not None and digest in others:
            self._warn(
                f"{place!r} runs twice at once with the same input: give each copy a number in its input"
            )
        self._notes += 1
        if self._notes <= NOTES_MAX:
            former = self._last_tries.get((place, work, digest), "")
            note = _Note(place, name, digest, bool(others), former, repeats_cuts=True)
            payload = Payload(msgspec.json.encode(note), JSON_CONTENT_TYPE)
            entry = StepDone(name=INPUT + short_name(name + suffix), payload=payload)
            self._steps.sequencer.store(entry, is_event=False).add_done_callback(drop_error)
        elif others:
            self._warn(
                f"only {NOTES_MAX} inputs of a run are noted: use ctx.map for more copies of {place!r}"
            )

    def _warn(self, problem: str) -> None:
        if not self._has_warned and not self._steps.run.is_past:
            self._has_warned = True
            TaskLog(self._steps.run).warning(f"{problem}. Else copies may swap their results on a replay")


async def take_name(place: str, digest: str, work: str | None = None) -> str:
    """Name work of the current attempt by its place and its input; `end_name` follows.

    A second word of the digest counts only where it has told inputs with the same first one apart. `work` is for
    frameworks that schedule by threads and retry by themselves: an id that the tries of one piece share, or empty.
    """
    run = current_attempt()
    await run.admit(begins=True)
    StepDone(name=place).check()
    kept = await steps_of(run).sequencer.load()
    run.names_by_input = run.names_by_input or NamesByInput(run, kept)
    return await run.names_by_input.take(place, digest, work)


def next_name(name: str) -> str:
    """Number a step of work that `take_name` has named."""
    return unique_name(steps_here(), name)


def steps_here() -> Steps:
    """Return the steps of the current attempt."""
    return steps_of(current_attempt())


def end_name(name: str) -> None:
    """Note that the work of a name has ended, in any thread."""
    if (run := CURRENT.get()) is not None and run.names_by_input is not None:
        run.names_by_input.under_way.pop(name, None)
