"""Failures and cancels that a handler got: stored once it goes on, and forgotten if the attempt fails of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

import msgspec

from flowfabric.contract.step import StepDone
from flowfabric.deadlines import cancels_of, drop_error
from flowfabric.worker.answers import SignalTimeout
from flowfabric.worker.attempt import Attempt, handled_error
from flowfabric.worker.branches import is_retrieved
from flowfabric.worker.errors import parts_of
from flowfabric.worker.in_step import is_in_step
from flowfabric.worker.journal import Journal, StoredJournal
from flowfabric.worker.raised import failure_behind
from flowfabric.worker.replay import influence
from flowfabric.worker.replay.detours import Detours
from flowfabric.worker.replay.sequencer import Sequencer
from flowfabric.worker.replay.timers import EXPIRED, Timer
from flowfabric.worker.step_records import StepFailed, TooLateAgain, is_given_up, is_large_call


class _UnsavedFailure(msgspec.Struct, eq=False):
    """A failure or a cancel that is not stored, because the attempt may be about to fail of it."""

    error: BaseException
    name: str
    describe: Callable[[], StepDone]
    needs_turn: bool
    """False if nothing else ran: it is then stored before all that follows, also before entries that are no events."""


class _OpenFailure(msgspec.Struct, frozen=True):
    """A failure that the handler has not answered with another step or wait."""

    name: str
    task: asyncio.Task[Any] | None
    """The task that got it."""


_KNOWN: Final = ContextVar[tuple[object, ...]]("known_failures", default=())
"""The keys of the failures that a task has got. Branches that it starts afterwards inherit them."""


class Failures:
    """The failures of one start of a handler. Belongs to the worker's event loop."""

    def __init__(self, run: Attempt, journal: Journal, sequencer: Sequencer) -> None:
        self._run: Attempt = run
        self._journal: Journal = journal
        self._sequencer: Sequencer = sequencer
        self.detours: Detours = Detours(run, journal, sequencer)
        self._influence: influence.Influence = sequencer.timers.influence
        self._unsaved: list[_UnsavedFailure] = []
        self._saving: asyncio.Future[None] | None = None
        """Done when the last one is stored."""
        self._open: dict[object, _OpenFailure] = {}
        """By keys that stand for them in the context of a task, where the task itself would be a cycle."""
        self._by_creator: dict[asyncio.Task[Any] | None, list[object]] = {}
        """These keys, by the tasks that have started the failed branches."""
        self._replayed: dict[str, int] = {}
        """By the names of stored failures that the handler got again: the number of causes before."""
        self._cancels: dict[str, tuple[influence.Names, bool]] = {}
        """By the entries of cancels: the failures that can have caused each, and whether a time limit has sent it."""
        self._cleanups: list[str] = []
        self._going_on: asyncio.Task[Any] | None = None
        """The task that got a result in this round of the event loop."""
        self.together: dict[str, list[str]] = {}
        """Entries that are forgotten with a name, such as the tries of a step."""
        self.followers: list[Callable[[set[str]], list[str]]] = []
        """Each names further entries that depend on the forgotten ones."""
        self.cut_tries: dict[str, Any] = {}
        """The tries of steps that the handler has cut off, by name. They go on if it begins the step again."""

    @property
    def are_open(self) -> bool:
        """Whether a failure is unanswered or unsaved."""
        return bool(self._unsaved or self._open)

    def find_influence(self) -> influence.Names | None:
        """Return the failures that can have decided the way of the current task or thread; None for any."""
        with suppress(RuntimeError):  # a thread has no tasks
            if asyncio.current_task() is not self._run.own_task and handled_error() is None:
                return names if len(names := self._influence.take()) < influence.NAMES_MAX else None
        return None

    def step_of(self, name: str) -> str:
        """Return the name of a step by that of one of its tries in this start."""
        return self.together.get(name, (name,))[0]

    def give(self, name: str) -> None:
        """Note that the current task gets a failure."""
        self.detours.fork(name)
        if self._journal.had(name):
            self._replayed[name] = len(self._sequencer.causes) + len(self._unsaved)
        self._open[key := object()] = _OpenFailure(name, task := asyncio.current_task())
        if task is not None and self._run.branches and (creator := self._run.branches.get(task)) is not None:
            self._by_creator.setdefault(creator, []).append(key)
        _KNOWN.set((*(each for each in _KNOWN.get() if each in self._open), key))
        influence.add(name)

    def go_on(self) -> None:
        """Note that the current task gets a result. A step that it begins at once answers only its branches."""
        shares_turn, self._going_on = self._going_on is not None, asyncio.current_task(self._run.loop)
        if not is_in_step():
            self._influence.pass_on(self._going_on, influence.OWN.get(), shares_turn=shares_turn)
        self._run.loop.call_soon(self._stop_going_on, self._going_on)

    def _stop_going_on(self, task: asyncio.Task[Any] | None) -> None:
        if self._going_on is task:
            self._going_on = None

    def answer(self, name: str) -> None:
        """Note that the current task begins a step or wait. That answers each failure that the task can know of."""
        self._influence.take()
        if handled_error() is not None:
            self._cleanups.append(name)
        if self._open:
            for key in (*_KNOWN.get(), *self._find_read()):
                self._open.pop(key, None)

    def _find_read(self) -> list[object]:
        """Return the keys of the failures of ended branches that the current task may have read."""
        task = asyncio.current_task()
        is_own = task is self._run.own_task
        found: Mapping[object, _OpenFailure] = self._open
        if task is self._going_on and not is_own:  # it may have awaited a finished branch of its own
            found = {key: found[key] for key in self._by_creator.pop(task, ()) if key in found}
            if found:
                self._by_creator[task] = [*found]
        return [
            key
            for key, each in found.items()
            if (is_own or is_retrieved(each.task)) and (each.task is None or each.task.done())
        ]

    def keep_later(
        self, error: BaseException, name: str, describe: Callable[[], StepDone], *, needs_turn: bool = True
    ) -> None:
        """Store a failure or a cancel if the handler goes on."""
        self.detours.fork(name)
        if isinstance(error, asyncio.CancelledError) and self._influence.latest:
            self._cancels[name] = self._influence.latest, self._influence.is_limit
        self._unsaved.append(_UnsavedFailure(error, name, describe, needs_turn))

    async def keep(self, *, is_stored: bool = False) -> None:
        """Store the failures, cancels and expired timers that the handler has survived.

        A stored step does not wait for that: new events would overtake it at this start only.
        """
        sequencer = self._sequencer
        if self._unsaved:
            self.save(await self._journal.read())
        if sequencer.expired or (self._saving is not None and not self._saving.done()):
            if is_stored:
                return
            await sequencer.store(None)
        # The cleanup of a cancelled branch makes no cancel final: its task group may be failing.
        entries = sequencer.open_entries
        is_cleanup = cancels_of(asyncio.current_task()) and not any(
            each.startswith(EXPIRED) for each in entries
        )
        if not is_cleanup and not sequencer.is_ending:
            entries.clear()

    async def keep_instantly(self) -> None:
        """Do the same for an instant call that leaves a trace. No turn is given while that waits."""
        if self._unsaved or self._sequencer.expired:
            self.save(await self._journal.read(), is_event=False)
            await self._sequencer.store(None, is_event=False)

    def save(self, kept: StoredJournal, *, is_event: bool = True) -> asyncio.Future[None] | None:
        """Queue the unsaved failures and cancels, and return the last one's turn. An error reaches the next entry."""
        unsaved, self._unsaved = self._unsaved, []
        for each in unsaved:
            self._sequencer.causes.append((each.error, each.name))
            if each.name not in kept.steps or is_large_call(kept.steps[each.name]):
                if is_given_up(each.name):  # it is forgotten with its timer
                    self._sequencer.open_entries.append(each.name)
                self._saving = self._sequencer.store(each.describe(), is_event=is_event and each.needs_turn)
                self._saving.add_done_callback(drop_error)
        return self._saving

    async def forget(self, error: BaseException) -> None:
        """Forget the steps and waits whose failure ends the attempt, and the timers and cancels that followed.

        A failure that was answered with another step or wait is a decision. It stays unless it is the error itself, or
        has followed it. The tries of a step that has succeeded stay in any case.
        """
        if self._saving is not None:  # else it would be stored after it was forgotten
            await asyncio.wait((self._saving,))
        names = self._find_unanswered() + self._sequencer.open_entries
        names += self._names_behind(errors := errors_in(error))
        recovered = self._journal.recovered.intersection(self.together)
        groups = (self.together.get(name, (name,)) for name in names)
        again = {part for group in groups if group[0] not in recovered for part in group}
        again.update(self._find_cancels(again))
        for find_more in self.followers:
            again.update(find_more(again))
        # The handler sees only the last try of a step, and the cancels of its tries.
        unseen = {part for group in self.together.values() for part in group[:-1] if not is_given_up(part)}
        notes = self.detours.notes(self._run.lease.lease_epoch, again - unseen, [*errors, error.__context__])
        again -= {each.name for each in self._unsaved if not self._journal.had(each.name)}
        if again or notes or self._cleanups:
            await self._journal.forget_failures(again, self._cleanups, notes)

    def _find_cancels(self, failures: set[str]) -> list[str]:
        """Name the cancels that these failures can have caused.

        That of a time limit stays if its step has a result by now. Else the result would overtake the stored limit.
        """
        return [
            name
            for name, (causes, is_limit) in self._cancels.items()
            if not (failures.isdisjoint(causes) or (is_limit and self._journal.has(name.rpartition(": ")[0])))
        ]

    def _find_unanswered(self) -> list[str]:
        """Name the open failures, except ones after which an earlier start began a step or wait."""
        names, kept = [each.name for each in self._open.values()], self._journal.kept
        if kept is None or not names:
            return names
        steps = (kept.steps[each] for each in self._sequencer.unreached if each not in kept.after_failures)
        last = max((step.number for step in steps if not step.is_note or is_given_up(step.name)), default=0)
        waits = kept.waitpoints.values() if self._sequencer.is_single else ()
        last_wait_ms = max((wait.created_at_ms for wait in waits if not wait.is_early), default=-1)
        stored = (kept.steps[name] for name in names if name in kept.steps)
        final = {each.name for each in stored if each.number < last or each.finished_at_ms <= last_wait_ms}
        return [name for name in names if name not in final]

    def _names_behind(self, errors: list[BaseException]) -> list[str]:
        """Return the names of the steps and waits that have raised these errors, and of all that followed the first."""
        repeated = [(each.error, each.name) for each in self._unsaved if self._journal.had(each.name)]
        causes = [*self._sequencer.causes, *repeated]
        expired = [cause for cause, _ in causes if isinstance(cause, Timer)] + self._sequencer.expired
        names = [each.name for each in errors if isinstance(each, StepFailed | SignalTimeout | TooLateAgain)]
        timers = [self._sequencer.watches.find_behind(each, expired) for each in errors]
        behind = {*map(id, (*errors, *timers))}
        since = next((at for at, (cause, _) in enumerate(causes) if id(cause) in behind), len(causes))
        last_tries = (self.together.get(name, (name,))[-1] for name in names)
        replayed = min((self._replayed[name] for name in last_tries if name in self._replayed), default=since)
        # Timers share entries. Earlier ones of a forgotten entry take their cancels along.
        entries = {name for _, name in causes[min(replayed, since) :] if name.startswith(EXPIRED)}
        first = next((at for at, (_, name) in enumerate(causes) if name in entries), since)
        names += [
            name for cause, name in causes[min(first, replayed) : since] if not isinstance(cause, StepFailed)
        ]
        return names + [name for _, name in causes[since:]]


def is_of_steps(error: BaseException) -> bool:
    """Say whether an error, or each one of a group, is the failure of a step."""
    parts = parts_of(error)
    return all(map(is_of_steps, parts)) if parts else isinstance(failure_behind(error) or error, StepFailed)


def errors_in(error: BaseException) -> list[BaseException]:
    """Return an error with its parts and causes."""
    found: list[BaseException] = [error]
    seen: dict[int, BaseException] = {}
    while found:
        each = found.pop()
        if id(each) in seen:  # causes may go round in a circle
            continue
        seen[id(each)] = each
        found += parts_of(each)
        if (failed := failure_behind(each)) is not None:
            found.append(failed)
        if each.__cause__ is not None:
            found.append(each.__cause__)
        elif isinstance(each, asyncio.CancelledError) and each.__context__ is not None:
            found.append(each.__context__)
        elif isinstance(each, TimeoutError) and isinstance(each.__context__, asyncio.CancelledError):
            found.append(each.__context__)  # Python before 3.11.3 names no cause
    return [*seen.values()]
