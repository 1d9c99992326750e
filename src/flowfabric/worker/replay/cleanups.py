"""The end of a cancelled step is an event if its function takes time to clean up, and other events may come meanwhile.

A later start calls no function, so the cancel would pass at once and overtake those events. One entry says that the
cleanup has begun, and another one has the turn of its end. Without the second, the cancel waits for all stored events.
Before a result or failure, the first entry says that the function has caught the cancel, or was shielded from it. A
later start drops the cancel, too.

Beside other branches, and in a turn of several results, each cancel counts as slow. A function may take a few rounds of
the event loop to end, and these would decide which branch goes on first. The same holds for a wait or call that is
cancelled in a request to the store: the answer may have woken it already.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.deadlines import cancels_of, is_in_cancelled_scope, shield_from_scopes
from flowfabric.worker.branches import Task
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.replay.first import is_cancelled_by_choice
from flowfabric.worker.replay.turns import NEW, just_before, stored_turn
from flowfabric.worker.replay.writes import Write
from flowfabric.worker.step_records import names_of_cleanup

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

_AS_USUAL: Final = nullcontext()
ENTRIES_MAX: Final = 2_000
"""A journal with more gets no entries for quick cancels: they must not fill it."""


class Cleanups:
    """The slow cancels of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._slow: Final[set[str]] = set()
        """By the names of their first entries."""
        self.cancels_before: Final[dict[str, int]] = {}
        """By step: the cancels that its task had when its function began."""
        self._is_turn_shared: bool = False
        self._timed: Task | None = None
        """The task whose timer has this turn. A cancel of its own step wakes no other branch."""

    def begin_turn(self, batch: Sequence[Write], timed: Task | None = None) -> None:
        """Note the entries that reach the handler now. Their turn lasts until the next one, through instant calls."""
        inner, self._timed = self._steps.inner, timed
        self._is_turn_shared = len(batch) > 1 and sum(step.name not in inner for step, _ in batch if step) > 1

    def look(self) -> None:
        """Note the functions that have not ended of their cancel, now that the handler has acted on an event."""
        steps = self._steps
        for name in [name for name, task in steps.tasks.items() if task.cancelling()]:
            is_cancelled = steps.tasks[name].cancelling() > self.cancels_before.get(name, 0)
            if is_cancelled and self._has_rivals and not (name in steps.inner or steps.sequencer.is_ending):
                self._begin(name, asyncio.CancelledError())

    @property
    def _has_rivals(self) -> bool:
        return bool(self._steps.run.open_branches) or self._steps.sequencer.has_timers

    def _is_beside_branches(self) -> bool:
        run, task = self._steps.run, asyncio.current_task()
        return task is not self._timed and run.open_branches > (task is not run.own_task)

    def is_slow(self, name: str) -> bool:
        """Say whether the cleanup of a step has an entry for its beginning."""
        return names_of_cleanup(self._steps.name_next_cancel(name))[0] in self._slow

    async def cut(
        self, name: str, began_at_ms: int, error: BaseException, *, took_rounds: bool = False
    ) -> None:
        """Cut a step, wait or call whose work has raised, in its turn."""
        with self._steps.cut_on_error(name, began_at_ms):
            await self._end(name, error, took_rounds=took_rounds)
        self._steps.cut(name, began_at_ms, error)

    async def _end(self, name: str, error: BaseException, *, took_rounds: bool = False) -> None:
        """Wait for the turn of a cancel's end, if that took time."""
        steps = self._steps
        name = steps.calls.by_key.get(name, name)  # a later start requests the call first
        begun, ended = names_of_cleanup(steps.name_next_cancel(name))
        if not steps.is_given_up_by(error) or (kept := steps.journal.kept) is None:
            return
        has_room = len(kept.steps) + 2 * len(self._slow) < ENTRIES_MAX
        may_race = self._is_turn_shared or self._is_beside_branches() or (took_rounds and self._has_rivals)
        if may_race and has_room and not (name in steps.inner or is_cancelled_by_choice()):
            self._begin(name, error)
        if begun in self._slow:
            steps.failures.keep_later(error, ended, partial(_note, ended))
            stored = steps.failures.save(kept)
            if stored is not None and not steps.journal.had(ended):
                await self._wait(stored, is_cancelled=True)
            steps.sequencer.timers.influence.end_slow_cancel()

    def storing(self, name: str, cancels: int) -> AbstractContextManager[object]:
        """Surround the storing of a step's outcome. Note first if its function has outlasted a cancel.

        A scope of AnyIO would then cancel the storing, and the branch would go on ahead of its turn.
        """
        steps, kept = self._steps, self._steps.journal.kept
        # `look` takes the cancel of a time limit inside of the function for the handler's, and so do later starts.
        is_caught = cancels_of(asyncio.current_task()) > cancels or (self._slow and self.is_slow(name))
        if not is_caught and (steps.sequencer.is_single or not is_in_cancelled_scope()):
            return _AS_USUAL
        if kept is not None and not (
            name in steps.inner or steps.sequencer.is_single or steps.sequencer.is_ending
        ):
            self._begin(name, asyncio.CancelledError())
            steps.failures.save(kept)
        return shield_from_scopes()

    async def replay(self, name: str, kept: StoredJournal) -> None:
        """Let the cancel of a step take as long as before. Returns if it was not slow, or has not come."""
        sequencer, given_up = self._steps.sequencer, self._steps.name_next_cancel(name)
        begun, ended = names_of_cleanup(given_up)
        sequencer.skip(begun)
        end, outcome = kept.steps.get(ended), kept.steps.get(name)
        if end is not None:
            turn = sequencer.request(ended, stored_turn(end), end.number)
        elif begun in kept.steps and outcome is not None:
            turn = sequencer.request(begun, just_before(stored_turn(outcome)))
        elif begun in kept.steps and given_up not in kept.steps:
            turn = sequencer.request(begun, NEW)
        else:
            return
        try:
            with shield_from_scopes() if end is None and outcome is not None else nullcontext():
                await self._wait(turn, is_cancelled=False)
                if end is None and outcome is not None and given_up in kept.steps:  # by another cancel
                    await sequencer.wait_for_earlier(kept.steps[given_up])
        except asyncio.CancelledError as error:
            if sequencer.is_ending:
                raise
            self._begin(name, error)
            if end is not None or outcome is None:
                await self._end(name, error)
                raise
            if given_up in kept.steps:  # a second cancel came while the outcome was stored
                raise
        else:
            if end is not None and given_up not in kept.steps:  # the handler had not awaited the cancel
                self._steps.departures.uncut[name] = True
        finally:
            turn.cancel()

    def _begin(self, name: str, error: BaseException) -> None:
        begun, _ = names_of_cleanup(self._steps.name_next_cancel(name))
        if begun not in self._slow:
            self._slow.add(begun)
            self._steps.failures.keep_later(error, begun, partial(_note, begun))

    async def _wait(self, turn: asyncio.Future[None], *, is_cancelled: bool) -> None:
        """Wait for a turn. Then raise the latest cancel that has come meanwhile."""
        cancels: list[asyncio.CancelledError] = []
        while not turn.done() and not (cancels and self._steps.sequencer.is_ending):
            try:
                with shield_from_scopes() if is_cancelled or cancels else nullcontext():
                    await asyncio.wait((turn,))
            except asyncio.CancelledError as error:
                if cancels:  # as in the cleanup. AnyIO finds its own cancel behind a later one.
                    error.__context__ = cancels[0]
                cancels[1:] = [error]
        del cancels[:-1]
        if cancels:
            raise cancels.pop()  # no variable holds it: that would be a cycle with this frame


def _note(name: str) -> StepDone:
    return StepDone(name=name, payload=Payload(b'""', NOTE))
