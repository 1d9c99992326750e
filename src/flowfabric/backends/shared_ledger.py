"""Decisions about runs that are read first and written later, on servers that many processes share.

Callers of one process that want the same run share rounds: calls that come during a round are decided together in the
next, and one commit writes the outcome. A commit is refused when another process was faster; then the run is read
again. After several refusals the round locks the run, so no process starves.

A repeated operation, such as storing one step after the other, starts from the state that the last one left, and reads
nothing before it writes.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol

import msgspec

from flowfabric.backends.background import CLOSED
from flowfabric.backends.clock import Clock
from flowfabric.backends.deciding import DecisionRequest
from flowfabric.backends.pending_changes import Change, CommitResult, Draft, LoadedRuns
from flowfabric.backends.per_loop import check_loop
from flowfabric.chance import CHANCE
from flowfabric.contract.documents import Wanted
from flowfabric.contract.errors import OutcomeUnknown, Unavailable, own_copy
from flowfabric.contract.fairness import Placing, placing
from flowfabric.contract.ids import AttemptId, ExecutionId
from flowfabric.rules import fairness
from flowfabric.rules.decision import Decision

TOGETHER_MAX: Final = 64
"""Callers decided together: a commit carries an event for each."""
LOCKED_AFTER: Final = 3
"""Refused commits after which a round goes on under a lock."""
PATIENCE_S: Final = 10.0
LEFT_MAX: Final = 1_000
"""Executions whose state is remembered after a commit."""
PAUSE_MAX_S: Final = 0.02
TIME_KEPT_MS: Final = 60_000
"""How long the store's time is counted on from a load: the two clocks drift apart."""

Outcome = Decision[Any] | Exception
Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


class Records(Protocol):
    """Executions of one store."""

    async def load(
        self,
        execution_ids: Sequence[ExecutionId],
        attempt_ids: Collection[AttemptId],
        wants: Collection[Wanted],
    ) -> LoadedRuns:
        """Read executions of one partition, these documents beside each, and superseded ones of these attempts."""
        ...

    async def commit(self, changes: Sequence[Change], valid_until_ms: int) -> CommitResult:
        """Write all changes, or none when an execution is not as it was read or that instant has passed.

        When none writes anything, wait until the state read is as safe as the store promises.
        """
        ...

    async def ask_places(self, wanted: Sequence[Placing]) -> Sequence[int]:
        """Take places in line, or give them back: an instant for each."""
        ...

    def lock(self, execution_ids: Sequence[ExecutionId]) -> AbstractAsyncContextManager[Records]:
        """Keep others from committing to executions meanwhile; commits made here last once it ends."""
        ...


class _Reading(msgspec.Struct, frozen=True):
    """The store's time in a load, and this process's at the answer. A time derived from them is never ahead."""

    store_ms: int
    own_ms: int


class _LastState(msgspec.Struct, frozen=True):
    """A run as this process has last read or written it; the next commit checks that."""

    found: LoadedRuns
    keeps: tuple[Wanted, ...]
    reading: _Reading


class _Caller(msgspec.Struct):
    asked: DecisionRequest
    answer: asyncio.Future[Decision[Any]]


class SharedLedger:
    """Where decisions of one process are written."""

    def __init__(self, records: Records, spawn: Spawn, clock: Clock | None = None) -> None:
        self._records = records
        self._spawn = spawn
        self._loop: Final = asyncio.get_running_loop()
        self._clock = clock
        """The clock of tests."""
        self._queues: Final[dict[ExecutionId, deque[_Caller]]] = {}
        self._left: Final[dict[ExecutionId, _LastState | None]] = {}
        """None: others change this one, too, so that it has to be read."""

    async def settle(self, asked: DecisionRequest) -> Decision[Any]:
        """Load, decide and write."""
        caller = _Caller(asked, check_loop(self._loop).create_future())
        queue = self._queues.get(asked.execution_id)
        if queue is None:
            queue = self._queues[asked.execution_id] = deque((caller,))
            serving = self._spawn(self._serve(asked.execution_id, queue))
            serving.add_done_callback(lambda _: self._leave(asked.execution_id, queue))
        else:
            queue.append(caller)
        return await caller.answer

    async def _serve(self, execution_id: ExecutionId, queue: deque[_Caller]) -> None:
        """Decide one round after the other until no caller waits."""
        try:
            while queue:
                callers: list[_Caller] = []
                while queue and len(callers) < TOGETHER_MAX:
                    if not (caller := queue.popleft()).answer.done():  # else it was cancelled
                        callers.append(caller)
                if callers:
                    await self._answer(callers)
        finally:
            del self._queues[execution_id]

    def _leave(self, execution_id: ExecutionId, queue: deque[_Caller]) -> None:
        """Fail the remaining callers: a store may be closed before their round has begun."""
        if self._queues.get(execution_id) is queue:
            del self._queues[execution_id]
        if queue:
            _fail(queue, Unavailable(CLOSED))

    async def _answer(self, callers: Sequence[_Caller]) -> None:
        """Decide a round, and answer each caller once the outcome is durable."""
        try:
            outcomes = await self._go_on(callers) or await self._take(callers)
        except Exception as error:
            _fail(callers, error)
            return
        except BaseException:
            _fail(callers, OutcomeUnknown("the store was closed meanwhile"))
            raise
        for caller, outcome in zip(callers, outcomes, strict=True):
            if caller.answer.done():
                continue
            if isinstance(outcome, Exception):
                caller.answer.set_exception(outcome)
            else:
                caller.answer.set_result(outcome)

    async def _take(self, callers: Sequence[_Caller]) -> list[Outcome]:
        """Decide for all callers and write it, however often others are faster."""
        until = time.monotonic() + PATIENCE_S
        for tries in range(LOCKED_AFTER):
            outcomes = await self._try(self._records, callers)
            if outcomes is not None:
                return outcomes
            # sleeps: others are at it, too
            await asyncio.sleep(CHANCE.random() * PAUSE_MAX_S * (tries + 1) / LOCKED_AFTER)
        outcomes = None
        async with self._records.lock(_executions_of(callers)) as records:
            while outcomes is None and time.monotonic() < until:
                outcomes = await self._try(records, callers)
        if outcomes is None:
            raise Unavailable("others change this run all the time: try again")
        return outcomes

    async def _go_on(self, callers: Sequence[_Caller]) -> list[Outcome] | None:
        """Decide about the remembered run without reading it; None when it is unknown or outdated."""
        execution_id = callers[0].asked.execution_id
        left = self._left.get(execution_id)
        if left is None or (age_ms := self._now_ms() - left.reading.own_ms) > TIME_KEPT_MS:
            return None
        if not all(_does_follow(caller.asked, left) for caller in callers):
            return None
        del self._left[execution_id]
        now_ms = max(left.found.now_ms, left.reading.store_ms + age_ms)
        draft = Draft(msgspec.structs.replace(left.found, now_ms=now_ms))
        outcomes = _decide(draft, callers)
        # Only a write is compared with the store.
        if _ask_further(callers, outcomes) or draft.changes[execution_id].after is None:
            return None
        if await self._write(self._records, callers, draft, left.reading):
            return outcomes
        self._remember(execution_id, None)
        return None

    async def _try(self, records: Records, callers: Sequence[_Caller]) -> list[Outcome] | None:
        """Load, decide for all callers and commit; None when another process was faster.

        When a rule needs more, only that is loaded, and all callers are decided again.
        """
        named = {caller.asked.attempt_id for caller in callers}
        attempt_ids = {each for each in named if each is not None}
        found = await records.load(_executions_of(callers), attempt_ids, _wants_of(callers))
        while True:
            reading = _Reading(found.now_ms, self._now_ms())
            draft = Draft(found, is_shared=len(callers) > 1)
            outcomes = _decide(draft, callers)
            more = _ask_further(callers, outcomes)
            if not more:
                if _is_unchecked_failure(draft, outcomes) and await _has_changed(records, found):
                    return None
                return outcomes if await self._write(records, callers, draft, reading) else None
            # No commit checks that a run is still absent, and the runs loaded now may name it.
            more += sorted(set(_executions_of(callers)).difference(found.loaded, more))
            formers = attempt_ids if more[0] == callers[0].asked.execution_id else ()
            found = found.merge_load(more, await records.load(more, formers, _wants_of(callers)))

    async def _write(
        self, records: Records, callers: Sequence[_Caller], draft: Draft, reading: _Reading
    ) -> bool:
        """Commit the decisions, and remember the run for its next operation."""
        changes = tuple(draft.changes.values())
        await _take_places(records, changes)
        for execution_id, change in draft.changes.items():
            if change.after is not None and self._left.get(execution_id) is not None:
                del self._left[execution_id]
        committed = await records.commit(changes, draft.valid_until_ms)
        asked = callers[-1].asked
        change = draft.changes.get(asked.execution_id)
        if change is not None and asked.keeps is not None and {*asked.keeps} <= {*asked.wants}:
            # A read begins a new series, such as the steps under a new lease: earlier conflicts count no more.
            is_read = change.after is None
            version = change.version if is_read else committed.version
            if version is not None and (is_read or asked.execution_id not in self._left):
                left = draft.state_after(asked.execution_id, version, asked.keeps)
                self._remember(asked.execution_id, _LastState(left, asked.keeps, reading))
        return committed.is_done

    def _remember(self, execution_id: ExecutionId, left: _LastState | None) -> None:
        self._left[execution_id] = left
        if len(self._left) > LEFT_MAX:
            del self._left[next(iter(self._left))]

    def _now_ms(self) -> int:
        return self._clock.now_ms() if self._clock is not None else time.monotonic_ns() // 1_000_000


def _is_unchecked_failure(draft: Draft, outcomes: Sequence[Outcome]) -> bool:
    """Whether a rule has refused or raised over several runs, which no commit compares with the store.

    They were not read at one instant, so they may show a state that never existed.
    """
    return (
        len(draft.changes) > 1
        and any(isinstance(each, Exception) or each.refusal is not None for each in outcomes)
        and all(change.after is None for change in draft.changes.values())
    )


async def _has_changed(records: Records, found: LoadedRuns) -> bool:
    versions = (await records.load(tuple(found.loaded), (), ())).versions
    return any(versions.get(each) != found.versions[each] for each in found.loaded)


async def _take_places(records: Records, changes: Sequence[Change]) -> None:
    """Take places in line for the runs with a fairness key that become eligible by these changes.

    A refused commit has spent its places: the next runs of their keys stand a step further back.
    """
    wanted: list[Placing] = []
    standing: list[tuple[int, Change]] = []
    for change in changes:
        before, after = change.before, change.after
        if after is None or before.definition.fairness_key is None:
            continue
        if fairness.gives_back(before.record, after):
            wanted.append(placing(before.definition, before.record.priority, -1))
        if fairness.takes_place(before.record, after):
            standing.append((len(wanted), change))
            wanted.append(placing(before.definition, after.priority, 1))
    if not wanted:
        return
    places = await records.ask_places(wanted)
    for at, change in standing:
        assert change.after is not None, "it is about to be written"
        change.after = msgspec.structs.replace(change.after, eligible_since_ms=places[at])


def _fail(callers: Iterable[_Caller], error: Exception) -> None:
    for caller in callers:
        if not caller.answer.done():
            caller.answer.set_exception(own_copy(error))


def _executions_of(callers: Sequence[_Caller]) -> tuple[ExecutionId, ...]:
    """Name the round's run, and the others that its rules look at."""
    beside = {each for caller in callers for each in caller.asked.beside}
    subject = callers[0].asked.execution_id
    return (subject, *sorted(beside - {subject}))


def _wants_of(callers: Sequence[_Caller]) -> set[Wanted]:
    return {each for caller in callers for each in caller.asked.wants}


def _does_follow(asked: DecisionRequest, left: _LastState) -> bool:
    """Whether all that a caller's rule looks at has been remembered."""
    loaded = left.found.loaded[asked.execution_id]
    attempt = loaded.record.attempt
    return (
        asked.follows is not None
        and {*(asked.keeps or ())} <= {*left.keeps}
        and asked.attempt_id == (attempt.attempt_id if attempt is not None else None)
        and asked.follows(loaded)
    )


def _decide(draft: Draft, callers: Sequence[_Caller]) -> list[Outcome]:
    outcomes: list[Outcome] = []
    for caller in callers:
        try:
            outcomes.append(draft.decide(caller.asked))
        except Exception as error:  # a bug in one caller's rule is that caller's alone
            outcomes.append(error)
    return outcomes


def _ask_further(callers: Sequence[_Caller], outcomes: Sequence[Outcome]) -> list[ExecutionId]:
    """Extend the requests of rules that need more; return the runs to load, the round's own one first."""
    more: dict[ExecutionId, None] = {}
    for caller, outcome in zip(callers, outcomes, strict=True):
        if isinstance(outcome, Decision) and (further := caller.asked.after(outcome)) is not None:
            caller.asked = further
            more |= dict.fromkeys(outcome.more or (further.execution_id, *further.beside))
    return sorted(more, key=lambda each: each != callers[0].asked.execution_id) if more else []
