"""A handler's open waits. When nothing else of the handler runs, it is suspended.

It starts again when any wait ends, as it may act on the first. Calls under `asyncio.gather` are the exception: they
wake it when all have succeeded or one has not, because a start for each would cost the square of their number.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import suppress
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

from flowfabric.blocks import async_block
from flowfabric.contract import limits
from flowfabric.contract.conditions import AnyOf, Condition, Count, Single
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.relations import called_by
from flowfabric.contract.states import TerminalOutcome
from flowfabric.contract.suspension import Suspend, SuspensionReason, TimeoutBehavior
from flowfabric.deadlines import cancels_of
from flowfabric.worker.branches import ROUNDS_BEFORE_PAUSE, start_aside, stop, with_creators
from flowfabric.worker.errors import HandlerError, PauseRequested
from flowfabric.worker.in_step import Scope, is_in_step
from flowfabric.worker.replay.libraries import find_working_library
from flowfabric.worker.replay.outside_steps import warn_if_cut_off
from flowfabric.worker.replay.watch import OpenWait, WaitingBranch, Watch

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

CALLS: Final[set[CodeType]] = set()
"""The coroutines that only call another task."""
FRAMEWORK_ROUNDS: Final = 200
"""Rounds of the event loop in which an agent or graph gets from one step to the next, before a wait stops it."""
LIBRARY_GRACE_S: Final = 10.0
"""Time in which an agent or graph in a branch gets to its next step, before a wait stops it."""
_NO_SUCCESS: Final = (
    TerminalOutcome.FAILED,
    TerminalOutcome.CANCELLED,
    TerminalOutcome.EXPIRED,
    TerminalOutcome.SKIPPED,
)


class OpenWaits:
    """The open waits of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._run: Final = steps.run
        self._open: dict[str, WaitingBranch] = {}
        self._watch: Final = Watch(steps, self._open.values())
        self._considering: asyncio.Task[None] | None = None
        self._idle: asyncio.Future[None] | None = None
        self._is_closed: bool = False
        self._grace: asyncio.TimerHandle | None = None
        self._names_at_grace: int | None = None
        """The number of the handler's steps and waits when the latest grace began."""
        self.asking: Final[list[asyncio.Task[Any] | None]] = []
        """The branches at a question of a budget. One waits for its answer, and the others for that one."""
        self._question: asyncio.Lock | None = None

    @async_block
    async def one_question(self) -> AsyncGenerator[None]:
        """Let one branch at a time into the block, and count the others as waiting."""
        self._question = self._question or asyncio.Lock()
        self.asking.append(asyncio.current_task())
        try:
            async with self._question:
                yield
        finally:
            self.asking.remove(asyncio.current_task())

    async def until_suspended(self, wait: OpenWait) -> PauseRequested | None:
        """Return how this start of the handler ends, once it only waits; None if the wait may be over before."""
        how: asyncio.Future[PauseRequested | None] = self._run.loop.create_future()
        self._open[wait.name] = WaitingBranch(wait, how, asyncio.current_task(), self._run.loop.time())
        if self._is_closed:
            how.cancel()
        else:
            self._watch.add(wait)
        self.consider()
        try:
            return await how
        except asyncio.CancelledError:
            await self.let_steps_finish()
            raise
        finally:
            self._open.pop(wait.name, None)
            if not self._open:
                self._watch.stop()

    async def let_steps_finish(self) -> None:
        """Hold a branch that the handler's end stops: a race or AnyIO's task group would cancel the running steps."""
        finished = self._steps.finished
        if finished is not None and not is_in_step() and not cancels_of(asyncio.current_task()):
            await asyncio.wait((finished,))

    async def stop_if_left_behind(self) -> None:
        """Cancel a branch that goes on after the handler's end, once the running steps have finished."""
        if self._steps.finished is not None and not is_in_step():
            await self.let_steps_finish()
            self._steps.check_may_begin()

    def consider(self) -> None:
        """See whether nothing but waits is left of the handler."""
        if self._steps.running:
            return
        if self._idle is not None:
            self._idle.set_result(None)
            self._idle = None
        if self._open and self._considering is None and not self._is_closed:
            self._considering = start_aside(self._run.loop, self._consider())

    async def until_idle(self) -> None:
        """Return when nothing runs, or when its time is over: a step may wait for the current branch."""
        if self._steps.running:
            self._idle = self._idle or self._run.loop.create_future()
            await asyncio.wait((self._idle,), timeout=limits.STEPS_FINISH_WITHIN_MS / 1_000)

    async def until_inner_ends(self, scope: Scope) -> None:
        """Do `until_idle` inside of a step, for its inner steps that run in other branches."""
        steps, here = self._steps, asyncio.current_task()
        names = (name for name in scope.inner if steps.tasks.get(name, here) is not here)
        if ends := [steps.inner[name] for name in names if name in steps.inner]:
            await asyncio.wait(ends, timeout=limits.STEPS_FINISH_WITHIN_MS / 1_000)

    @property
    def tasks(self) -> list[asyncio.Task[Any] | None]:
        """The branches at open waits."""
        return [waiter.task for waiter in self._open.values()]

    @property
    def is_working(self) -> bool:
        """Whether a wait is open or being considered."""
        return bool(self._open) or (self._considering is not None and not self._considering.done())

    def close(self) -> None:
        """Wait no more: the handler has ended."""
        self._is_closed = True
        self._cancel_grace()
        self._watch.stop()
        for waiter in self._open.values():
            waiter.how.cancel()

    def suspend(self, waits: Sequence[OpenWait], gathered: Collection[str] = ()) -> PauseRequested:
        """End this start of the handler to wait for any of these; the `gathered` calls count as one."""
        ends = [wait.expires_at_ms for wait in waits if wait.expires_at_ms is not None]
        reasons = [wait.reason for wait in waits]
        # The list of approvals must not miss one that waits beside a timer.
        is_approval = SuspensionReason.WAITING_FOR_APPROVAL in reasons
        lease = self._run.lease
        pause = PauseRequested(None)
        pause.suspend = Suspend(
            execution_id=lease.execution_id,
            fence=lease.fence,
            condition=_condition_of(waits, gathered),
            reason=SuspensionReason.WAITING_FOR_APPROVAL if is_approval else reasons[0],
            timeout_at_ms=min(ends, default=None),
            timeout_behavior=TimeoutBehavior.RESUME,
        )
        self._run.pause = pause
        return pause

    def _grants_grace(self, library: str) -> bool:
        """Say whether a library may work on. It gets a new grace after each step."""
        if self._run.pause is not None or not library:
            self._cancel_grace()
        elif self._names_at_grace != len(self._steps.names):
            self._cancel_grace()
            self._names_at_grace = len(self._steps.names)
            self._grace = self._run.loop.call_later(LIBRARY_GRACE_S, self._end_grace)
        return self._grace is not None

    def _cancel_grace(self) -> None:
        if self._grace is not None:
            self._grace.cancel()
            self._grace = None

    def _end_grace(self) -> None:
        self._grace = None
        self.consider()

    async def _consider(self) -> None:
        await self._steps.sequencer.timers.wait_for_passed()
        # The handler's next call raises the same error.
        with suppress(FlowFabricError, HandlerError, asyncio.CancelledError):
            await self._steps.failures.keep()
        rounds = ROUNDS_BEFORE_PAUSE if self._run.names_by_input is None else FRAMEWORK_ROUNDS
        while rounds > 0 or any(waiter.is_woken for waiter in self._open.values()):
            rounds -= 1
            await asyncio.sleep(0)
            if self._steps.running or self._run.ended:
                self._considering = None
                return
        waits = tuple(self._open.values())
        waiting = {*(waiter.task for waiter in waits), *self.asking}
        if (
            not waits
            or (self._run.is_leaving and self._run.own_task is not None)  # no cancel reaches a thread
            or self._grants_grace(library := find_working_library(self._run, waiting))
        ):
            self._considering = None
            return
        name = waits[0].wait.name
        is_endless = all(waiter.wait.expires_at_ms is None for waiter in waits)
        timers = [*self._steps.sequencer.timers.find_set()] if is_endless else ()
        if self._run.pause is None:  # else the run does not wait for them
            warn_if_cut_off(self._run, called_by(name) or name, waiting, timers, library)
        own, gathered = self._run.own_task, set[str]()
        tasks = with_creators(self._run.branches, (waiter.task for waiter in waits))
        is_in_cleanup = any(map(cancels_of, tasks))
        if own is not None and all(waiter.task is not own for waiter in waits):
            gathered = _cancel_and_find_gathered(own, waits)
        # A delayed branch has more to do, and the waits begin again with it.
        pause = self._run.pause or self.suspend([waiter.wait for waiter in waits], gathered)
        self._run.is_leaving = True
        for waiter in waits:
            if own in (None, waiter.task) and not waiter.how.done():
                waiter.how.set_result(pause)
        if own is not None:
            # Branches get no exception: `gather(return_exceptions=True)` would make it a result.
            pause.is_in_cleanup = is_in_cleanup and all(waiter.task is not own for waiter in waits)
            stop(each for each in tasks if each is not own)


def _cancel_and_find_gathered(own: asyncio.Task[Any], waiters: Sequence[WaitingBranch]) -> set[str]:
    """Cancel the handler's own task, and return the names of the calls that it has passed to `asyncio.gather`.

    A cancel passes through `gather` at once, but not through `wait`, `as_completed` or a task group. It also passes
    through branches of the handler, which may act on their own calls: a second cancel of the branches finds those.
    """
    calls = {
        waiter.wait.name: (task, task.cancelling())
        for waiter in waiters
        if (task := waiter.task) is not None and getattr(task.get_coro(), "cr_code", None) in CALLS
    }
    others = asyncio.all_tasks() - {own, *(task for task, _ in calls.values())} if len(calls) > 1 else ()
    cancels = {task: task.cancelling() for task in others}
    own.cancel("it waits")
    for branch in [task for task, before in cancels.items() if task.cancelling() > before]:
        branch.cancel()
    return {
        name for name, (task, before) in calls.items() if len(calls) > 1 and task.cancelling() == before + 1
    }


def _condition_of(waits: Sequence[OpenWait], together: Collection[str]) -> Condition:
    """Return the condition on which a handler starts again."""
    gathered: list[str] = []
    single: list[str] = []
    members: list[Condition] = []
    for wait in waits:
        condition = wait.condition
        if not isinstance(condition, Single) or called_by(condition.waitpoint) is None:
            members.append(condition)
        else:
            (gathered if wait.name in together else single).append(condition.waitpoint)
    if gathered:
        waitpoints = tuple(gathered)
        enough = min(len(gathered), limits.SIGNALS_PER_WAITPOINT_MAX)  # then it waits again for the rest
        members.append(Count(n=enough, distinct="waitpoints", waitpoints=waitpoints))
        members += [Count(n=1, waitpoints=waitpoints, name=outcome.value) for outcome in _NO_SUCCESS]
    if single:
        members.append(
            Single(waitpoint=single[0]) if len(single) == 1 else Count(n=1, waitpoints=tuple(single))
        )
    members = [*dict.fromkeys(members)]  # all sleeps and pauses have the same one
    return members[0] if len(members) == 1 else AnyOf(members=tuple(members))
