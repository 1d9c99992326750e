"""Calls beside a branch that has failed outside of steps. At a retry it gets further, and takes a number before them.

So they are noted as a detour, which holds from the next attempt on. Only the start that makes a call notes it: if the
failure comes at a later start alone, the numbers of that start are the wrong ones. So the last stored calls of such a
start are compared with their arguments. Names of `ctx.unique_name` have no arguments, and are noted for a warning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.relations import called_by
from flowfabric.worker.answers import SignalTimeout
from flowfabric.worker.branches import Task, is_retrieved
from flowfabric.worker.call_names import Use
from flowfabric.worker.errors import PauseRequested, PermanentError
from flowfabric.worker.leases import DRAINING
from flowfabric.worker.replay.detours import BESIDE_FAILURE
from flowfabric.worker.replay.failures import errors_in
from flowfabric.worker.step_records import StepFailed, TooLateAgain

if TYPE_CHECKING:
    from flowfabric.worker.calls import Members
    from flowfabric.worker.steps import Steps

CONTROL_FLOW: Final[list[type[BaseException]]] = []
"""Errors by which frameworks end a branch at each start alike, as for an approval. Their integrations add them."""


class FailedBranches:
    """The failed branches of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._branches: Final[list[Task]] = []
        self._calls: Final[list[tuple[Use, int]]] = []
        """Each with the number of branches that had failed before."""
        self._numbers: Final[list[tuple[Use, int]]] = []
        """The same for the names of `ctx.unique_name`."""
        self._last_stored: Final[dict[str, tuple[str, Sequence[FlowMember], int]]] = {}
        """By plain name: the name of a stored call, its members at this start, and the same number."""

    def add(self, branch: Task) -> None:
        """Note that a branch has raised."""
        self._branches.append(branch)

    def note_call(self, name: str, plain: str, members: Members, describe: Callable[[], Use]) -> None:
        """Note a numbered call, after the callbacks of the branches that have ended by now."""
        self._after_ended_branches(self._note, name, plain, members, describe)

    def note_number(self, use: Use) -> None:
        """Do the same for a name of `ctx.unique_name`."""
        with suppress(RuntimeError):  # a thread is no branch
            if asyncio.get_running_loop() is self._steps.run.loop:
                self._after_ended_branches(self._note_number, use)

    def _after_ended_branches(self, note: Callable[..., None], *args: object) -> None:
        is_left_over = self._steps.sequencer.is_ending  # it begins nothing, and may have another one's number
        if (self._branches or self._steps.run.open_branches) and not is_left_over:
            self._steps.run.loop.call_soon(note, *args)

    def _note_number(self, use: Use) -> None:
        if self._branches:
            self._numbers.append((use, len(self._branches)))

    def _is_new(self, name: str) -> bool:
        kept = self._steps.journal.kept
        is_known = kept is not None and (name in kept.steps or name in kept.waitpoints)
        return self._steps.was_requested(name) and not is_known

    def _note(self, name: str, plain: str, members: Members, describe: Callable[[], Use]) -> None:
        with suppress(Exception):  # of its arguments: the call raises it, too
            if self._branches and self._steps.journal.had(name):
                self._last_stored[plain] = (name, members(), len(self._branches))
            elif self._branches and name not in self._made_before:
                self._calls.append((describe(), len(self._branches)))

    @cached_property
    def _made_before(self) -> set[str | None]:
        kept = self._steps.journal.kept
        return {*map(called_by, kept.waitpoints)} if kept is not None else set()

    def find_doubtful(self) -> list[tuple[str, Sequence[FlowMember]]]:
        """Return the last stored calls that may have taken the numbers, and so the results, of a failed branch."""
        first = self._count_before_failure() if self._last_stored else 0
        return [(name, members) for name, members, failed in self._last_stored.values() if failed > first]

    def _count_before_failure(self) -> int:
        """Count the failed branches before the first one that has failed outside of steps."""
        outside = (at for at, branch in enumerate(self._branches) if _has_failed_outside_steps(branch))
        return next(outside, len(self._branches))

    async def store(self, error: BaseException | None) -> None:
        """Store the notes at the end of a start, if another one may follow; `error` is the handler's."""
        steps = self._steps
        goes_on = error is not None or steps.run.pause is not None or steps.run.why_cancelled == DRAINING
        if not (self._calls or self._numbers) or not goes_on or steps.anew is not None:
            return
        first = self._count_before_failure()
        uses = [use for use, failed in self._calls if failed > first]
        uses += [use for use, failed in self._numbers if failed > first and self._is_new(use.number)]
        if notes := steps.failures.detours.encode(f"{BESIDE_FAILURE}{steps.run.lease.lease_epoch}", uses):
            with suppress(PermanentError):  # the journal is full
                await steps.journal.store(notes)


def _has_failed_outside_steps(branch: Task) -> bool:
    """Say whether a branch may have raised an error that no later start repeats. An unread one keeps its warning."""
    error = branch.exception() if is_retrieved(branch) else None
    stored = StepFailed | SignalTimeout | TooLateAgain | asyncio.CancelledError | PauseRequested
    return error is None or not any(isinstance(each, (stored, *CONTROL_FLOW)) for each in errors_in(error))
