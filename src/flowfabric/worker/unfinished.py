"""Attempts that are over while their task function or a step goes on in this worker.

The registry lists their runs, because an undoing has to wait for them: see `former_holders`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from flowfabric.contract import limits
from flowfabric.contract.execution_changes import ExecutionComplete
from flowfabric.contract.flow_graph import is_member_id
from flowfabric.contract.worker import MORE_UNFINISHED, UNFINISHED
from flowfabric.deadlines import within
from flowfabric.telemetry import log
from flowfabric.worker.attempt import Attempt, Ending, log_fields
from flowfabric.worker.heartbeat import LeaseKeeper
from flowfabric.worker.running import RunningAttempt

_LOG: Final = log.get_logger("flowfabric.worker")

LOOK_EVERY_S: Final = 0.5
MOMENT_S: Final = 0.05
"""Most cancelled steps end within this time, and the registry answers within it."""


class Unfinished:
    """The unfinished attempts of one worker. Belongs to one event loop."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._watched: set[RunningAttempt] = set()
        self._listed: dict[RunningAttempt, None] = {}

    def add_notes(self, capabilities: tuple[str, ...]) -> tuple[str, ...]:
        """Add as many runs to a registration as fit, about 60, and count the others that may be undone."""
        awaited = dict.fromkeys(each.lease.execution_id for each in self._listed if may_be_undone(each))
        runs = awaited | dict.fromkeys(each.lease.execution_id for each in self._listed)
        notes = [f"{UNFINISHED}{each}" for each in runs]
        taken = (*capabilities, f"{MORE_UNFINISHED}{len(awaited)}")
        room_bytes = limits.CAPABILITY_BYTES_MAX - len(",".join(taken).encode())
        room = min(
            room_bytes // (max(map(len, notes), default=0) + 1), limits.CAPABILITY_TOKENS_MAX - len(taken)
        )
        notes = notes[: max(room, 0)]
        if len(awaited) > len(notes):
            notes.append(f"{MORE_UNFINISHED}{len(awaited) - len(notes)}")
        return (*capabilities, *notes)

    def watch(self, attempt: RunningAttempt) -> None:
        """List an attempt unless it stops soon, for as long as it goes on."""
        if attempt not in self._watched:
            self._watched.add(attempt)
            attempt.loop.call_later(LOOK_EVERY_S, self._look, attempt)

    def holds_up_undoing(self, *, by_steps_only: bool) -> bool:
        """Say whether an undoing may be waiting for this worker."""
        return any(
            may_be_undone(each) and (running_steps(each) or (each.is_running and not by_steps_only))
            for each in self._watched
        )

    async def list_before_report(self, attempt: RunningAttempt, ending: Ending, keeper: LeaseKeeper) -> None:
        """Return when the steps of an ended attempt have ended, or the registry lists its run.

        An undoing may begin at once after the report, also by a cancel or a caller's failure. Unless the run
        has succeeded, its next start may register the first undo function.
        """
        self.watch(attempt)
        is_exposed = may_be_undone(attempt) or not isinstance(ending, ExecutionComplete)
        if not (_has_undos(attempt) or (keeper.is_started and is_exposed)):
            return
        await asyncio.wait(running_steps(attempt), timeout=MOMENT_S)
        self._update(attempt)
        announced, pause_s = keeper.announced, MOMENT_S
        keeper.tick_now()
        while (steps := running_steps(attempt)) and keeper.acknowledged < announced:
            if attempt.held.lost_reason is not None:
                return
            await asyncio.wait(steps, timeout=pause_s)
            pause_s = min(2 * pause_s, LOOK_EVERY_S)

    def _look(self, attempt: RunningAttempt) -> None:
        self._watched.discard(attempt)
        if self._update(attempt):
            self.watch(attempt)

    def _update(self, attempt: RunningAttempt) -> bool:
        goes_on = attempt.is_running or bool(running_steps(attempt))
        if goes_on != (attempt in self._listed):
            if goes_on:
                self._listed[attempt] = None
            else:
                del self._listed[attempt]
            self._on_change()
        return goes_on


def may_be_undone(attempt: Attempt) -> bool:
    """Say whether a run has undo functions, or may have a caller or a called task with some."""
    has_calls = attempt.steps is not None and attempt.steps.calls.has_any
    return _has_undos(attempt) or has_calls or is_member_id(attempt.lease.execution_id)


def _has_undos(attempt: Attempt) -> bool:
    """Say whether any is known. The store also knows those of called tasks, and from before the run began anew."""
    if attempt.steps is None:
        return False
    journal = attempt.steps.journal
    return journal.has_undos or (journal.kept is not None and journal.kept.can_be_undone)


def running_steps(attempt: Attempt) -> list[asyncio.Future[Any]]:
    """Return the threads and branches in which functions of steps run."""
    return [*attempt.threads, *(attempt.steps.tasks.values() if attempt.steps is not None else ())]


async def outwait_steps(attempt: Attempt) -> None:
    """Wait for the steps that a cancel has not stopped. When their time is over, cancel the async ones."""
    try:
        async with within(limits.STEPS_FINISH_WITHIN_MS / 1_000):
            while steps := running_steps(attempt):
                await asyncio.wait(steps, timeout=LOOK_EVERY_S)  # a branch may outlast its step
    except TimeoutError:
        branches: dict[str, asyncio.Task[Any]] = attempt.steps.tasks
        _LOG.warning("steps_stuck", **log_fields(attempt), steps=[*branches], threads=len(attempt.threads))
        for branch in branches.values():
            branch.cancel("the task has ended, and the time of its steps is over")
