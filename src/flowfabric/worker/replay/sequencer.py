"""Gives a handler its events in turns: the stored ones in their order, and new ones in the order of storing.

One task does both, so no event overtakes another. The package's docstring has the rule.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import count, takewhile
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric.contract.relations import called_by
from flowfabric.contract.step import StepDone, StepInfo, name_came
from flowfabric.deadlines import cancels_of
from flowfabric.worker.branches import Task, start_aside
from flowfabric.worker.journal import StoredJournal
from flowfabric.worker.leases import DRAINING
from flowfabric.worker.replay.clock_watches import ClockWatches
from flowfabric.worker.replay.in_pause import InPause
from flowfabric.worker.replay.rounds import Rounds
from flowfabric.worker.replay.timers import Site, Timer, TimerId, Timers, entry_of, marked_in, timers_in
from flowfabric.worker.replay.turns import (
    NEW,
    PATIENCE_MAX_S,
    PATIENCE_MIN_S,
    Expectation,
    Turn,
    Waiter,
    Waiters,
    expect_steps,
    find_patience_s,
    just_before,
    stored_turn,
)
from flowfabric.worker.replay.writes import Write, pop_batch, release, renew_waiter
from flowfabric.worker.step_records import is_budget_question, is_given_up

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

ENDING_ROUNDS: Final = 2
"""Rounds in which a branch that only awaits its step ends, as under `gather`."""
THREADS_ACT_WITHIN_S: Final = 0.02
"""Time between two turns for the threads of a plain function, which the event loop does not see."""
DRAIN_FLUSH_S: Final = 8.0
"""A release that overtakes a step's write has the step run again. A stopping worker gives its reports 10 s."""
CALL_ROUNDS_MAX: Final = 20
"""Instant calls in a row that a turn waits for. A handler may make them until it gets that very turn."""

Value = TypeVar("Value")
Schedule = Callable[..., asyncio.Handle]
_IS_INSTANT: Final = ContextVar("flowfabric_is_instant", default=False)


class Sequencer:
    """The events of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._run: Final = steps.run
        self._journal: Final = steps.journal
        self._is_loaded: bool = False
        self._expected: OrderedDict[str | TimerId, Expectation] = OrderedDict()
        """Stored events that the handler has not requested, in order."""
        self._has_arrivals: bool = False
        self._waiters: Waiters = Waiters()
        self._tickets: count[int] = count()
        self._holds: int = 0
        self._is_sequential: bool = True
        """Only the handler's own task has requested events."""
        self._last_was_own: bool = True
        self._own_request: str = ""
        self.overtaken: dict[str, str] = {}
        """Stored events that the handler had not requested, each with the later one that it got."""
        self.has_new: bool = False
        """The handler has requested a step, wait or call that no earlier start has stored."""
        self.outrun: list[str] = []
        """New steps and waits that the handler has cancelled while stored events came first."""
        self._unstored: deque[Write] = deque()
        self._batch: list[Write] = []
        self._notes: deque[Write] = deque()
        """Unstored entries that are no events."""
        self._inner_failures: deque[asyncio.Future[None]] = deque()
        self._busy: int = 0
        """Instant calls that wait for the store."""
        self._calls: list[asyncio.Future[None]] = []
        """Their returns in a concurrent handler, in the order of their beginning."""
        self.timers: Final = Timers()
        self.watches: Final = ClockWatches(self.timers)
        self.in_pause: Final = InPause(steps)
        self._stored_timers: dict[TimerId, tuple[Turn, str]] = {}
        self._due: deque[Timer] = deque()
        self._idle_s: float = 0.0
        """Spent waiting for requests of stored events. Timers get it back, or a retry's step would have no time."""
        self.expired: list[Timer] = []
        """Timers that have fired and are not stored."""
        self.pump: asyncio.Task[None] | None = None
        self._woken: asyncio.Future[None] | None = None
        self._rounds: Final = Rounds(steps)
        self._is_closed: bool = False
        self.passed_by: list[str] = []
        """Stored events that the handler had not requested when it requested something new, or undone."""
        self.open_calls: list[str] = []
        """The calls among them that have no entry yet."""
        self.unreached: list[str] = []
        """Stored events that the handler had not requested when it ended."""
        self.causes: list[tuple[BaseException | Timer, str]] = []
        """Errors and timers that the handler got, in order, each with the name of its entry."""
        self.open_entries: list[str] = []
        """Entries of timers and cancels since which the handler has begun nothing but cleanups."""

    # Stored events ------------------------------------------------------------------------------------------------

    async def load(self) -> StoredJournal:
        """Read the journal, and expect the handler to request its events."""
        kept = await self._journal.read()
        if self._is_loaded:
            return kept
        self._is_loaded = True
        expected = expect_steps(kept)
        for entry in kept.timers:
            self.watches.marked.update(marked_in(entry))
            for position, timer_id in enumerate(timers_in(entry)):
                turn = (0, stored_turn(entry)[1] - 1, position)  # just before the rest of the entry's turn
                self._stored_timers[timer_id] = (turn, entry.name)
                expected[timer_id] = Expectation(turn, PATIENCE_MIN_S)
        self._expected.update(sorted(expected.items(), key=lambda each: each[1].turn))
        self._has_arrivals = any(
            key not in expected and (each.signals or each.expires_at_ms is not None)
            for key, each in kept.waitpoints.items()
        )
        for timer in self.timers:
            self._replay_timer(timer)
        return kept

    def take_turn(self, name: str, turn: Turn) -> bool:
        """Take a turn at once if it is next, and no other task can still be acting on the previous one."""
        is_own = asyncio.current_task(self._run.loop) is self._run.own_task
        self._is_sequential = self._is_sequential and is_own
        self._own_request = name if is_own else self._own_request
        if turn is NEW:
            return self._is_loaded and not self._is_replaying
        if not is_own or not self._last_was_own or self._calls or self._waiters.first() is not None:
            return False
        if self._run.open_branches:  # they ran until this event came, and may take names or read a queue
            return False
        upcoming = iter(self._expected.items())
        first, second = next(upcoming, None), next(upcoming, None)
        if first is None or first[0] != name or (second is not None and second[1].turn == turn):
            return False
        if second is not None and isinstance(second[0], str) and is_given_up(second[0]):
            return False  # branches have to begin before they are cancelled, as they did then
        del self._expected[name]
        return True

    async def wait(self, name: str, turn: Turn, number: int = 0, *, is_call: bool = False) -> None:
        """Wait for the turn of an event."""
        if not self.take_turn(name, turn):
            self._expected.pop(name, None)
            is_own = asyncio.current_task() is self._run.own_task
            released = self._enqueue(turn, number, name, is_own=is_own, is_call=is_call)
            try:
                await released
            finally:
                if turn is NEW and released.cancelled() and not self.is_ending:
                    self.outrun.append(name)

    async def catch_up(self, name: str) -> None:
        """Wait until the events stored before an entry have had their turns; all, if the entry is not stored."""
        await self.load()
        entry = self._expected.get(name)
        is_next = next(iter(self._expected), None) == name and self._waiters.first() is None
        if self._is_replaying and not is_next and not self.is_ending:
            self._is_sequential = False
            turn = NEW if entry is None else just_before(entry.turn)
            await self._enqueue(turn, 0, "", is_own=False, is_call=False)

    def request(self, name: str, turn: Turn, number: int = 0) -> asyncio.Future[None]:
        """Return a future for the turn of an event that has raced with others."""
        self._is_sequential = False
        self.skip(name)
        return self._enqueue(turn, number, name, is_own=False, is_call=False)

    def wait_for_earlier(self, step: StepInfo) -> asyncio.Future[None]:
        """Return a future that is done when the turn of a stored event is the next one."""
        is_own = asyncio.current_task() is self._run.own_task
        return self._enqueue(
            just_before(stored_turn(step)), step.number, step.name, is_own=is_own, is_call=False
        )

    def skip(self, name: str) -> None:
        """Expect no request for an entry. Else a concurrent handler waits for it at each start."""
        self._expected.pop(name, None)

    @property
    def is_behind(self) -> bool:
        """Whether an earlier start got further than this one is: to a stored step, or to a call."""
        if any(isinstance(name, str) and not is_budget_question(name) for name in self._expected):
            return True
        kept, was_requested = self._journal.kept, self._steps.was_requested
        keys = reversed([*kept.waitpoints]) if kept is not None and self._has_arrivals else ()
        return any((name := called_by(key)) and not was_requested(name) for key in keys)

    def overtaken_by(self, name: str) -> str | None:
        """Return the later stored event that a concurrent handler got while it had not requested this one."""
        is_cleanup = cancels_of(asyncio.current_task())  # `ctx.first` may cancel a loser later than before
        return None if self._is_sequential or is_cleanup else self.overtaken.get(name)

    @contextmanager
    def hold(self) -> Generator[None]:
        """Replay no other event while the current one is being read."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self._wake()

    # New events ---------------------------------------------------------------------------------------------------

    def store(self, step: StepDone | None, *, is_event: bool = True) -> asyncio.Future[None]:
        """Store a step, and complete in its turn. None stores only the timers and steps before it.

        An entry that is no event has no turn, so an instant call may wait for it.
        """
        stored: asyncio.Future[None] = self._run.loop.create_future()
        (self._unstored if is_event else self._notes).append((step, stored))
        self._wake()
        return stored

    async def wait_as_inner_failure(self) -> Turn:
        """Wait for a turn without an entry, and return it. The failure is stored only if its outer step goes on."""
        if len(self._steps.inner) > 1 or self.is_working:
            self._inner_failures.append(released := self._run.loop.create_future())
            self._wake()
            await released
        return (0, self._journal.last_number or 0, next(self._tickets))

    def rejoin(self, name: str) -> asyncio.Future[None] | None:
        """Return a new future for the turn of a step whose waiter was cancelled; None if that turn is over."""
        return renew_waiter(self._batch, name) or renew_waiter(self._unstored, name)

    @property
    def is_single(self) -> bool:
        """Whether the handler has shown no branches. In a plain function only its own thread can wait."""
        return self._is_sequential or self._run.own_task is None

    @property
    def is_quiet(self) -> bool:
        """Whether no other event can race with the handler's current one."""
        is_alone = self._steps.running == 1 and not self.has_timers and not self.expired
        return self.is_single and is_alone and not self._has_work

    # Instant calls ------------------------------------------------------------------------------------------------

    async def call_instantly(self, call: Awaitable[Value]) -> Value:
        """Await a call that is no event, so that its duration decides nothing: no turn is given meanwhile.

        Concurrent calls return together and in order once the handler blocks, also at a start where they need no time.
        """
        if _IS_INSTANT.get():  # a part of another one, which would wait for it
            return await call
        self._is_sequential = (
            self._is_sequential and asyncio.current_task(self._run.loop) is self._run.own_task
        )
        released: asyncio.Future[None] = self._run.loop.create_future()
        if self._is_sequential and not self._run.has_new_branches:
            released.cancel()
        else:
            self._calls.append(released)
        self._busy += 1
        _IS_INSTANT.set(True)
        try:
            value = await call
        except BaseException:
            released.cancel()
            raise
        finally:
            _IS_INSTANT.set(False)
            self._busy -= 1
            self._rounds.renew()
            self._wake()
        if not released.done():
            await released
        return value

    @property
    def has_calls(self) -> bool:
        """Whether an instant call has yet to return."""
        return bool(self._busy or self._calls)

    async def _end_calls(self) -> None:
        """Let the instant calls return, and the ones that follow on them."""
        for _ in range(CALL_ROUNDS_MAX):
            if not self.has_calls:
                return
            while self._busy:
                await (self._store_notes() if self._notes else self._is_woken_within(None))
            await self._rounds.let_handler_run()
            if not self._busy:
                calls, self._calls = self._calls, []
                release(calls)
                await self._rounds.let_handler_run()

    async def _store_notes(self) -> None:
        release(await self._write(pop_batch(self._notes)))

    # Timers -------------------------------------------------------------------------------------------------------

    @property
    def has_timers(self) -> bool:
        """Whether a timer of the handler may still expire."""
        return any(self.timers.find_set())

    def set_timer(
        self, site: Site, callback: partial[object], schedule: Schedule | None, task: Task | None = None
    ) -> asyncio.Handle:
        """Set a timer. If it expired at an earlier start, it fires in its stored turn instead of at its time.

        A limit that has passed has no `schedule`. It is due at once.
        """
        timer = self.timers.add(site, callback, task or asyncio.current_task(), has_passed=schedule is None)
        timer.idle_s = self._idle_s
        timer.handle = (schedule or self._run.loop.call_soon)(self._fall_due, timer)
        self._replay_timer(timer)
        return timer.handle

    def _replay_timer(self, timer: Timer) -> None:
        if timer.id not in self._stored_timers or self._is_closed:
            return
        turn, entry = self._stored_timers[timer.id]

        def fire(_: object) -> None:
            self.causes.append((timer, entry))
            if timer.id in self.watches.marked:
                self.watches.replay(timer, self._rounds.let_handler_run())
            timer.fire()

        self._is_sequential = False
        self._expected.pop(timer.id, None)
        self._enqueue(turn, 0, "", is_own=False, is_call=False).add_done_callback(fire)

    def _fall_due(self, timer: Timer) -> None:
        if self.is_ending:
            self.in_pause.fire(timer, is_stored=timer.id in self._stored_timers)
        elif timer.id not in self._stored_timers and self._run.handover is None:
            is_alone = not self._steps.running and all(each is timer for each in self.timers.find_set())
            if timer.site.is_sleep and timer.task is self._run.own_task and is_alone:
                timer.fire()  # nothing races with it, so it decides nothing
            else:
                self._is_sequential = False
                timer.due_at = self._run.loop.time()
                self._due.append(timer)
                self._wake()

    # The end ------------------------------------------------------------------------------------------------------

    @property
    def is_ending(self) -> bool:
        """Whether the worker stops the handler's tasks, rather than the handler itself."""
        return self.is_stopping or self._run.pause is not None

    @property
    def is_stopping(self) -> bool:
        """Whether the worker may cut off running steps. A pause lets them finish first."""
        run = self._run
        return self._is_closed or run.ended or run.why_cancelled is not None or run.is_leaving

    @property
    def is_working(self) -> bool:
        """Whether it gives turns, or may still have to."""
        return self.pump is not None or bool(self._busy)

    def close(self) -> None:
        """Replay nothing more: the handler has ended. Steps that still run are stored, and timers just fire."""
        self._is_closed = True
        self.unreached += [name for name in self._expected if isinstance(name, str)]
        self._expected.clear()
        self._has_arrivals = False
        for waiter in self._waiters:
            waiter.released.cancel()
        self._wake()

    async def flush(self) -> None:
        """Give the results of steps that were cancelled after their end a moment to be stored."""
        is_draining = self._run.why_cancelled == DRAINING
        if self.pump is not None and (self._is_closed or is_draining):
            await asyncio.wait((self.pump,), timeout=DRAIN_FLUSH_S if is_draining else PATIENCE_MAX_S)

    # Turns --------------------------------------------------------------------------------------------------------

    @property
    def _is_replaying(self) -> bool:
        return bool(self._expected) or self._has_arrivals or self._waiters.first() is not None

    def _enqueue(
        self, turn: Turn, number: int, name: str, *, is_own: bool, is_call: bool
    ) -> asyncio.Future[None]:
        waiter = Waiter(
            turn, number, next(self._tickets), name, self._run.loop.create_future(), is_own, is_call
        )
        self._waiters.push(waiter)
        self._rounds.renew()  # more requests may follow this one
        self._wake()
        return waiter.released

    @property
    def _has_work(self) -> bool:
        if self._unstored or self._notes or self._calls or self._inner_failures:
            return True
        return bool(self._due or self._waiters) and self._has_turns

    @property
    def _has_turns(self) -> bool:
        while self._due and not self._due[0].is_set:
            self._due.popleft()
        return bool(self._unstored or self._due) or self._waiters.first() is not None

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
        if self.pump is None and self._has_work:
            self.pump = start_aside(self._run.loop, self._give_turns())

    async def _give_turns(self) -> None:
        try:
            while self._has_work:
                if self._due and not self._is_loaded:
                    await asyncio.gather(self.load(), return_exceptions=True)  # a step raises its error
                if self._notes:
                    await self._store_notes()
                elif self._inner_failures:
                    await self._inner_failure_turn()
                elif not self._has_turns:
                    await self._end_calls()
                elif self._unstored and (not self._due or self._is_replaying):
                    await self._store_turn()
                elif self._is_replaying:
                    await self._replay_turn()
                elif self._due:
                    await self._timer_turn()
        finally:
            self.pump = None

    async def _replay_turn(self) -> None:
        """Release the waiters of the lowest turn, unless something has to come before."""
        await self._rounds.let_handler_run()
        await self._end_calls()
        waiter = self._waiters.first()
        if self._unstored or not self._has_turns:
            return
        if self._holds:
            await self._is_woken_within(None)
            return
        turn = waiter.turn if waiter is not None else NEW
        missing = dict(takewhile(lambda each: each[1].turn <= turn, self._expected.items()))
        if missing and not self._is_sequential and not self._calls:
            is_own = waiter is not None and (waiter.is_own or self._run.own_task is None)
            is_alone = is_own and not self._run.is_branched
            patience_s = find_patience_s(await self.load(), missing, is_alone=is_alone)
            began = self._run.loop.time()
            is_woken = await self._is_woken_within(patience_s)
            self._idle_s += self._run.loop.time() - began
            if is_woken:
                return
        released = self._waiters.pop_turn(turn)
        # The handler may have skipped some meanwhile.
        missing = {name: each for name in missing if (each := self._expected.pop(name, None)) is not None}
        is_new = turn is NEW or self.has_new  # a new step waits while other branches get their stored events
        if is_new or (missing and (kept := self._journal.kept) and kept.has_only_repeated):
            self.passed_by += [name for name in missing if isinstance(name, str)]
        if turn is NEW:
            if self._has_arrivals and (kept := self._journal.kept):
                calls = kept.find_open_calls(self._run.lease.attempt_index)
                self.open_calls = [name for name in calls if not self._steps.was_requested(name)]
                self.passed_by += self.open_calls
            self._has_arrivals = False
        elif released and released[0].number:
            self.overtaken |= {name: released[0].name for name in missing if isinstance(name, str)}
        self._last_was_own = [each.is_own for each in released] == [True]
        for each in released:
            each.released.set_result(None)
        if not self._is_sequential:
            self._rounds.let_handler_run()
        if self._run.own_task is None and self._waiters.first() is not None:
            await asyncio.sleep(THREADS_ACT_WITHIN_S)

    async def _give_late_turns(self) -> None:
        """Release stored events that were skipped and are requested now. Later starts have them first, too."""
        while not self._expected and (waiter := self._waiters.first()) and waiter.turn[0] == 0:
            if self._holds:
                await self._is_woken_within(None)
                continue
            release([each.released for each in self._waiters.pop_turn(waiter.turn)])
            await self._rounds.let_handler_run()
            await self._end_calls()

    async def _inner_failure_turn(self) -> None:
        await self._rounds.let_handler_run()
        await self._end_calls()
        release([self._inner_failures.popleft()])
        await self._rounds.let_handler_run()

    async def _timer_turn(self) -> None:
        await self._rounds.let_handler_run()
        await self._end_calls()
        await self._give_late_turns()
        if not self._due or not (timer := self._due.popleft()).is_set:
            return
        if (owed_s := self._idle_s - timer.idle_s) and not timer.has_passed:
            timer.idle_s = self._idle_s
            self._run.loop.call_at(timer.due_at + owed_s, self._fall_due, timer)
        else:
            self.expired.append(timer)
            self._steps.cleanups.begin_turn((), timer.task)
            self._steps.advance(timer.task)
            timer.fire()
            await self._rounds.let_handler_run()

    async def _store_turn(self) -> None:
        """Store the steps that have finished, and release them."""
        batch = self._batch = pop_batch(self._unstored)
        stored = await self._write(batch)
        if self._run.has_new_branches:  # the speed of the store must not decide how far they get
            is_own = any(step and step.name == self._own_request for step, _ in batch)
            if self._run.open_branches > self._steps.running - is_own:  # some are in no step yet
                self._rounds.let_handler_run()
        if self._rounds.countdown is not None:
            await self._rounds.countdown
        if self.has_calls:
            await self._end_calls()
        # The large result of a call that was rerun is noted again, and has had its turn.
        names = (step.name.removesuffix(name_came("")) for step, _ in batch if step)
        if self._waiters and not any(map(self._journal.had, names)):
            await self._give_late_turns()
        if self._steps.running > len(stored):  # the next turn may follow at once
            self._rounds.let_handler_run()
        self._steps.cleanups.begin_turn(batch)
        self._batch = []
        release([waiter for _, waiter in batch])  # after an error they have it
        for _ in range(ENDING_ROUNDS):
            if self._run.open_branches:
                await asyncio.sleep(0)
        if self._run.open_branches:  # so may that of a step which one of them begins now
            self._rounds.let_handler_run()

    async def _write(self, batch: list[Write]) -> list[asyncio.Future[None]]:
        """Store entries in one call, after the expired timers. Return their waiters, or pass them the error."""
        steps = [step for step, _ in batch if step is not None]
        if written := len(self.expired):
            name = f"{self._run.lease.lease_epoch}.{next(self._tickets)}"
            marked = self.watches.find_marked(self.expired)
            entry = entry_of(name, self.expired, marked, counts_passed=self._journal.counts_passed_limits)
            self.causes += [(timer, entry.name) for timer in self.expired]
            self.causes += [(self.expired[-1], step.name) for step in steps if is_given_up(step.name)]
            self.open_entries.append(entry.name)
            steps.insert(0, entry)
        try:
            if steps:
                await self._journal.store(steps)
        except BaseException as error:
            # Requests that wait for this batch must not begin either.
            for _, stored in [*batch, *(each for each in self._unstored if each[0] is None)]:
                if not stored.done():
                    stored.set_exception(error)
            if not isinstance(error, Exception | asyncio.CancelledError):
                raise
            return []
        finally:
            del self.expired[:written]
        return [stored for _, stored in batch]

    async def _is_woken_within(self, seconds: float | None) -> bool:
        """Wait for a request, a step to store, a timer, or the end of a hold."""
        woken = self._woken = self._run.loop.create_future()
        await asyncio.wait((woken,), timeout=seconds)
        if not woken.done():  # on a busy event loop the handler's I/O may have ended in the same round
            await self._rounds.let_handler_run()
        return woken.done()
