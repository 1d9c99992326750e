"""`ctx.first`: run several branches, return the first to end, and store which one it was.

Every start runs all branches, so that their names, inboxes and timers count alike. Once the choice is stored, only its
branch can win, and the others begin nothing new. A branch may win before the ones after it have begun. That choice has
an entry of another name, and they never begin.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.blocks import block
from flowfabric.client.durations import Duration, instant_ms, milliseconds
from flowfabric.contract.errors import Misuse
from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import NOTE, StepDone
from flowfabric.deadlines import cancels_of, drop_error, shield_from_scopes
from flowfabric.worker.branches import ROUNDS_BEFORE_PAUSE
from flowfabric.worker.errors import PauseRequested, PermanentError
from flowfabric.worker.held_calls import give_up
from flowfabric.worker.in_step import note_inside
from flowfabric.worker.step_records import name_left_open, names_of_choice

if TYPE_CHECKING:
    from flowfabric.worker.steps import Steps

Time = Duration | datetime
Sleep = Callable[[str, Time], Coroutine[Any, Any, None]]

_BRANCHES: Final[ContextVar[tuple[tuple[_Race, str], ...]]] = ContextVar("flowfabric_branches", default=())
"""The races that enclose the current task, each with the task's branch."""


class _Race:
    def __init__(self, steps: Steps, entry: str, stored: str | None, *, was_at_once: bool) -> None:
        self._steps: Final = steps
        self._entry: Final = entry
        self._was_at_once: Final = was_at_once
        """An earlier start's winner took no pause, so the branches before it got only to their first one."""
        self.is_at_once: bool = False
        """The winner of this start's new choice took no pause."""
        self._is_in_pause: Final = steps.run.pause is not None
        """The pause then refuses the first branch at once, which is no choice."""
        self.stored: str | None = stored
        """The winner of an earlier start."""
        self.winner: str | None = None
        self.is_decided: Final = asyncio.Event()
        self.has_cancelled: bool = False
        self.begun: int = 0
        self.tasks: dict[str, asyncio.Task[Any]] = {}
        self._owner: Final = asyncio.current_task()
        self._cancels: Final = cancels_of(self._owner)

    async def run(self, label: str, branch: Awaitable[Any]) -> Any:
        self.begun += 1
        _BRANCHES.set((*_BRANCHES.get(), (self, label)))
        next_round = asyncio.get_running_loop().create_future()
        next_round.get_loop().call_soon(next_round.set_result, None)
        names = len(self._steps.names)
        try:
            value = await branch
            # Without a pause the others are not as far as they were. An error is not stored, and must win again.
            if not next_round.done() and not self._was_at_once:
                await self._steps.sequencer.catch_up(self._entry)
                if self.stored is not None and self.begun < len(self.tasks):
                    await asyncio.sleep(0)
            return value
        finally:
            if self.winner is None and self.stored in (None, label):
                self.winner = label
                has_no_events = not next_round.done() and len(self._steps.names) == names
                self.is_at_once |= self.stored is None and (self.begun < len(self.tasks) or has_no_events)
                # At once: a branch whose event came in the same turn must not take it, or a message would be lost.
                # A cancel of the whole race has reached all branches, and a second one would cut their cleanups off.
                for other, task in self.tasks.items():
                    if other != label and cancels_of(self._owner) <= self._cancels:
                        self.has_cancelled |= task.cancel()
                self.is_decided.set()

    @block
    def noted_if_cut(self, entry: str) -> Generator[None]:
        """Note a choice made at once if a cancel or pause comes before its entry. Else other branches begin later."""
        try:
            yield
        except (asyncio.CancelledError, PauseRequested):
            steps, name = self._steps, name_left_open(entry)
            is_noted = self._was_at_once or steps.journal.has(name)
            if self.is_at_once and not (is_noted or self._is_in_pause or steps.run.ended):
                note = StepDone(name=name, payload=Payload(b'""', NOTE))
                steps.sequencer.store(note, is_event=False).add_done_callback(drop_error)
            raise


class _Relay(asyncio.Future[None]):
    """Ends with a future, and passes a cancel on to it at once. Unlike that one, it then ends at once, too."""

    def __init__(self, inner: asyncio.Future[Any]) -> None:
        super().__init__()
        self._inner: Final = inner
        inner.add_done_callback(self._end)

    def _end(self, inner: asyncio.Future[Any]) -> None:
        drop_error(inner)
        if not self.done():
            self.set_result(None)

    def cancel(self, msg: Any | None = None) -> bool:
        self._inner.cancel(msg)
        return super().cancel(msg)


async def _join(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Wait for all branches, also through a cancel.

    A bare `gather` would raise the cancel of a branch, which a scope of AnyIO does not take for its own. That scope
    would also cancel the branches again and again, and so cut their cleanups off.
    """
    ended = asyncio.gather(*tasks, return_exceptions=True)
    try:
        await _Relay(ended)
    except asyncio.CancelledError:
        while not ended.done():
            with shield_from_scopes(), suppress(asyncio.CancelledError):
                await _Relay(ended)
        raise
    finally:
        del ended  # it leads to the owner of the race, whose error leads here


def is_in_branch() -> bool:
    """Say whether the current task belongs to a branch of `ctx.first`."""
    return bool(_BRANCHES.get())


def is_cancelled_by_choice() -> bool:
    """Say whether a `ctx.first` has cancelled the current task for its winner. The choice has a turn of its own."""
    return any(race.has_cancelled for race, _ in _BRANCHES.get())


def has_lost() -> bool:
    """Say whether the current task's branch lost at an earlier start, and is about to be cancelled again."""
    return any(race.winner is None and race.stored not in (None, label) for race, label in _BRANCHES.get())


async def wait_for_cancel(meanwhile: AbstractContextManager[object]) -> None:
    """Block a task that `has_lost`. Return if no cancel reaches it, as behind a shield: it went on before, too."""
    with meanwhile:
        for race, label in _BRANCHES.get():
            if race.stored not in (None, label):
                await race.is_decided.wait()
    for _ in range(ROUNDS_BEFORE_PAUSE):  # a task group passes the cancel on a round later
        await asyncio.sleep(0)


async def first(
    steps: Steps, name: str, branches: Mapping[str, Awaitable[Any] | Time], sleep: Sleep
) -> tuple[str, Any]:
    """Return the label and the result of the branch that ends first, or raise its error."""
    entry, at_once = names_of_choice(name)
    pending: list[object] = [each for each in (name, *branches.values()) if inspect.isawaitable(each)]
    try:
        _check(name, entry, branches)
        steps.check_unused(entry)
        steps.check_unused(at_once)
        entry = at_once if await steps.read(at_once) is not None else entry
        was_at_once = entry == at_once or steps.journal.had(name_left_open(at_once))
        race = _Race(steps, entry, await _read_winner(steps, entry, branches), was_at_once=was_at_once)
        for label, branch in branches.items():
            if isinstance(branch, Time):
                pending.append(branch := sleep(f"{name}: {label}", branch))
            race.tasks[label] = asyncio.create_task(race.run(label, branch))
            if entry == at_once and label == race.stored:
                break
        try:
            with race.noted_if_cut(at_once):
                await _join(race.tasks.values())
            assert race.winner is not None, "the last branch to end wins, or the stored one"
            value = race.tasks[race.winner].result()
        finally:
            race.tasks.clear()  # their contexts refer to the race
    finally:
        for each in pending:
            if inspect.iscoroutine(each) and inspect.getcoroutinestate(each) == inspect.CORO_CREATED:
                give_up(each)
                each.close()
            elif isinstance(each, asyncio.Future):
                each.cancel()
    if race.is_at_once:
        entry = at_once
    with race.noted_if_cut(at_once):
        if await steps.begin(entry) is None:
            await note_inside(steps, entry)
            await steps.succeed(entry, steps.now_ms(), race.winner)
    return race.winner, value


def _check(name: object, entry: str, branches: Mapping[str, object]) -> None:
    if not isinstance(name, str) or not name or not branches:
        raise Misuse(
            'ctx.first takes a name and then its branches by keyword: ctx.first("reply", answer=..., late="3d")'
        )
    StepDone(name=entry).check()
    for label, branch in branches.items():
        if isinstance(branch, datetime):
            instant_ms(branch, label)
        elif isinstance(branch, str | int | float | timedelta):
            milliseconds(branch, label)
        elif not inspect.isawaitable(branch):
            raise Misuse(
                f"branch {label!r} of ctx.first({name!r}) is of type {type(branch).__name__}: pass a time, or a step, "
                f"wait or call without `await`, as in {label}=ctx.step(...)"
            )


async def _read_winner(steps: Steps, entry: str, branches: Mapping[str, object]) -> str | None:
    stored = await steps.read(entry)
    winner = msgspec.json.decode(stored.payload.data, type=str) if stored is not None else None
    if winner is not None and winner not in branches:
        with steps.run.fatal_errors():
            raise PermanentError(
                f"this run has chosen {winner!r} as the {entry}, and the code has no such branch any more: keep the "
                "branch for runs under way",
                category="choice_changed",
            )
    return winner
