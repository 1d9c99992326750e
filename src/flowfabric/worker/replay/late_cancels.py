"""A cancel of a task that waits for a stored result is put off: the handler got that result before.

The cancel takes effect when the task begins something new, or `CANCELS_WITHIN_S` after the result. Instant calls take
no time, so it waits for them: else the speed of the store would decide how far the task gets.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from flowfabric.contract.step import StepInfo
from flowfabric.deadlines import cancels_of, is_in_cancelled_scope, shield_from_scopes
from flowfabric.worker.attempt import Attempt
from flowfabric.worker.replay.first import is_in_branch
from flowfabric.worker.replay.sequencer import Sequencer
from flowfabric.worker.replay.turns import stored_turn
from flowfabric.worker.task_output import TaskLog

CANCELS_WITHIN_S: Final = 1.0
"""How much later than before a handler may cancel the same step again."""
SILENT_S: Final = 10.0
"""A longer wait for such a cancel gets a warning."""
CALLS_WITHIN_S: Final = 60.0
"""How long a cancel waits for instant calls. A task may make them until it is cancelled."""


class _Cancel(NamedTuple):
    message: tuple[object, ...]
    """A scope of AnyIO knows its own by it."""
    others: int
    """The task's count of cancels without it. The count falls back to that when a time limit's block ends."""


class LateCancels:
    """The tasks of one start of a handler whose cancel is put off."""

    def __init__(self, sequencer: Sequencer) -> None:
        self._sequencer: Final = sequencer
        self._tasks: Final[WeakKeyDictionary[asyncio.Task[Any], _Cancel]] = WeakKeyDictionary()

    async def wait_for_stored(self, step: StepInfo) -> None:
        """Wait for the turn of a stored result, also through a cancel."""
        if self._tasks:  # a task group that fails of this result may raise a count again
            for each in [each for each, cancel in self._tasks.items() if each.cancelling() <= cancel.others]:
                del self._tasks[each]
        task, message, others = None, (), cancels_of(asyncio.current_task())
        sequencer, turn = self._sequencer, None
        try:
            while turn is None or not turn.done():
                try:
                    with shield_from_scopes() if task or is_in_cancelled_scope() else nullcontext():
                        if turn is None:
                            await sequencer.wait(step.name, stored_turn(step), step.number)
                            break
                        await asyncio.wait((turn,))
                except asyncio.CancelledError as error:
                    is_repeated = task is not None
                    task, message = asyncio.current_task(), message or error.args[:1]
                    if task is None or sequencer.is_ending or is_in_branch():
                        raise
                    if is_repeated and turn is None:
                        # A scope of AnyIO above `gather` cancels in every round. This request outlasts that.
                        turn = sequencer.request(step.name, stored_turn(step), step.number)
            else:
                turn.result()
        finally:
            if turn is not None:
                turn.cancel()
        if task is not None:
            former = self._tasks.get(task)
            self._tasks[task] = _Cancel(
                message, former.others if former else min(others, task.cancelling() - 1)
            )
            task.get_loop().call_later(CANCELS_WITHIN_S, self._cancel_again, task)

    async def wait_for_same(self, run: Attempt, name: str, after_s: float) -> None:
        """Give the cancel of a step as long as it took before. Returns if it does not come."""
        with self._sequencer.hold():
            await asyncio.sleep(min(after_s, SILENT_S) + CANCELS_WITHIN_S)
            if after_s > SILENT_S:
                if not run.is_past:
                    TaskLog(run).warning(
                        f"the task stands still for up to {after_s:.0f} s: it had cancelled {name!r} after that time, "
                        "and may do so again. Put the cause of that cancel into a step, such as code that has failed"
                    )
                await asyncio.sleep(after_s - SILENT_S)

    def raise_if_cancelled(self) -> None:
        """Raise the cancel of the current task, if one is put off."""
        if self._tasks and (message := self._take(asyncio.current_task())) is not None:
            raise asyncio.CancelledError(*message)

    def _cancel_again(self, task: asyncio.Task[Any], waited_s: float = 0.0) -> None:
        if task in self._tasks and self._sequencer.has_calls and waited_s < CALLS_WITHIN_S:
            task.get_loop().call_later(
                CANCELS_WITHIN_S, self._cancel_again, task, waited_s + CANCELS_WITHIN_S
            )
        elif (message := self._take(task)) is not None:
            task.uncancel()
            task.cancel(*message)

    def _take(self, task: asyncio.Task[Any] | None) -> tuple[object, ...] | None:
        cancel = self._tasks.pop(task, None) if task is not None else None
        return cancel.message if cancel is not None and cancels_of(task) > cancel.others else None
