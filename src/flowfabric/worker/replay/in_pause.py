"""Timers and cancels while a pause waits for the steps that run.

The pause holds branches up, so their time limits stand still. A limit above a running step holds, and sleeps end.
These timers are stored only if the handler cuts a step off: each may have led to that. The step is given up as usual.
After a failure, timers fire without an entry, unless a registration of `ctx.undo` follows them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from flowfabric.worker.branches import with_creators
from flowfabric.worker.replay.timers import Timer

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps


class InPause:
    """The end of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._expired: Final[list[Timer]] = []
        """The unstored timers of the pause."""
        self._after_failure: Final[list[Timer]] = []

    def fire(self, timer: Timer, *, is_stored: bool) -> None:
        """Fire a timer without a turn, unless it stands still."""
        steps = self._steps
        if timer.is_set and not is_stored and steps.running and not steps.sequencer.is_stopping:
            is_limit = timer.task is not None and not timer.site.is_sleep
            if is_limit and timer.task not in with_creators(steps.run.branches, steps.tasks.values()):
                return
            self._expired.append(timer)
        elif timer.is_set and not is_stored and steps.finished is not None and steps.run.pause is None:
            self._after_failure.append(timer)
        timer.fire()

    async def admit_new(self) -> None:
        """Hold a new step or wait until passed limits have fired: nothing begins after its deadline.

        A pause stops these limits, and the branches that have yet to reach their stored events. So the next start
        begins it, and sees whether the code has changed.
        """
        steps = self._steps
        have_fired = await steps.sequencer.timers.wait_for_passed(lambda: steps.run.pause is not None)
        if not have_fired or (steps.sequencer.passed_by and steps.run.pause is not None):
            with steps.aside():
                await steps.run.admit(begins=True)

    def keep_after_failure(self) -> None:
        """Store the timers since the handler's failure with the next entry. They are forgotten with that failure."""
        if self._steps.run.why_cancelled is None:
            self._steps.sequencer.expired += self._after_failure
        self._after_failure.clear()

    def gives_up(self, name: str, error: BaseException) -> bool:
        """Say whether an error has cut off a step that had begun. Its timers are stored with the next entry then."""
        steps = self._steps
        is_cut = isinstance(error, asyncio.CancelledError) and name in steps.cleanups.cancels_before
        # A cleanup that has outlasted the beginning of the pause stays open, and ends after all stored events.
        if not is_cut or steps.sequencer.is_stopping or steps.cleanups.is_slow(name):
            return False
        steps.sequencer.expired += self._expired
        self._expired.clear()
        return True
