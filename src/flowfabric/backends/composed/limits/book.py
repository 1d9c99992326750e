"""The book of one namespace as this process uses it: all requests that wait share one decision and one commit.

What must stay true: requests are decided in the order of their arrival, and answered after the commit.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Any, Final

import msgspec

from flowfabric.backends.composed.hiding import create_hidden
from flowfabric.backends.deciding import Decider, DecisionRequest
from flowfabric.contract import limits
from flowfabric.contract.documents import DocumentKind, Wanted
from flowfabric.contract.errors import ExecutionNotFound, FlowFabricError, OutcomeUnknown, Refused, own_copy
from flowfabric.contract.execution import ExecutionDescribe, Loaded
from flowfabric.contract.ids import ExecutionId, Namespace
from flowfabric.contract.limit import BOOK_KIND, BOOK_LANE, Holder, book_id
from flowfabric.contract.states import EligibilityState, OwnershipState
from flowfabric.contract.transient import after_creating
from flowfabric.rules import admission, limit_lines
from flowfabric.rules.admission import Admit, Release
from flowfabric.rules.decision import Decision
from flowfabric.rules.limit import Room
from flowfabric.rules.limit_book import (
    ALL_HOLDERS,
    HOLDER,
    LIMIT,
    STANDING,
    Book,
    NotLoaded,
    holder_key,
    wants_of_need,
    wants_of_standings,
)
from flowfabric.rules.limit_lines import Call

TOGETHER_MAX: Final = 256
"""Requests in one decision."""
BOOKS: Final = Namespace("flowfabric/books")
"""The namespace of the hidden runs."""
AT_ONCE: Final = 64
RELEASED_WITHIN_S: Final = 0.05
"""How long a release waits to share the commit of the next admission."""
SWEPT_AFTER_S: Final = 60.0
"""How often idle standings are removed."""
REMEMBERED_MAX: Final = 512
"""Documents that are remembered between decisions; copying more costs as much as loading."""
COUNTED_AFTER_S: Final = 60.0
"""How often a book with more is measured again."""
MISSES_MAX: Final = 3
"""Decisions in a row without an offer of the ledger's state, after which only single holders are loaded."""
_UNSERVED: Final = ("no_capable_worker", "lane_paused", "lane_disabled")
_PENDING: Final = object()

Rule = Callable[[Book], Any]
Rooms = Mapping[str, Room | None]


class Request:
    """A rule that waits for the next decision."""

    __slots__ = ("_outcome", "_waiter", "creates", "rule", "wants")

    def __init__(self, rule: Rule, wants: Iterable[Wanted] = (), *, creates: bool = True) -> None:
        self.rule: Final = rule
        self.wants: Final = tuple(wants)
        self.creates: Final = creates
        self._outcome: Any = _PENDING
        self._waiter: asyncio.Future[None] | None = None

    def resolve(self, outcome: Any) -> None:
        """Set the rule's result or error."""
        self._outcome = outcome
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def outcome(self) -> Any:
        """Wait for the rule's result. A caller that was cancelled may wait again."""
        if self._outcome is _PENDING:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome


class AdmitRequest(Request):
    """The runs of one claim. Its outcome is None if they were admitted with their neighbours, else that of its rule."""

    __slots__ = ("runs",)

    def __init__(self, rule: Rule, runs: Sequence[Admit]) -> None:
        super().__init__(rule)
        self.runs: Final = runs


class _Reply(msgspec.Struct, frozen=True):
    outcomes: list[Any]
    rooms: Rooms
    calls: tuple[Call, ...]
    uncalled: Sequence[str]


class _LoadChoice:
    """Chooses documents so that the ledger can decide from the state that the last commit left, without a load.

    That state must have all holders, to show that a new one is absent. Loading them pays off only while the ledger
    offers its state, which it does on shared stores until another process writes.
    """

    def __init__(self) -> None:
        self._misses = MISSES_MAX
        self._others: set[Wanted] = set()
        """The documents of the latest decisions, without holders."""
        self._pages: list[Wanted] = []
        """The pages of usage that were written last; releases append to them."""
        self._large_until = 0.0

    def choose(self, wants: set[Wanted], *, has_releases: bool) -> tuple[set[Wanted], bool]:
        """Return the documents to load for a decision that needs these, and whether to remember them."""
        if has_releases:
            wants.update(self._pages)
        others = {want for want in wants if want[0] is not HOLDER}
        if len(others) == len(wants) or time.monotonic() < self._large_until:
            return wants, False
        self._misses += 1
        if self._misses > MISSES_MAX:
            return wants, False
        self._others = others | self._others if len(self._others) < AT_ONCE else others
        return {*self._others, ALL_HOLDERS}, True

    def follows(self, loaded: Loaded, *, is_remembered: bool) -> bool:
        """Note that the ledger offers its state, and say whether to use it."""
        self._misses = 0
        if len(loaded.documents) > REMEMBERED_MAX:
            self._large_until = time.monotonic() + COUNTED_AFTER_S
        return is_remembered

    def note(self, decision: Decision[Any]) -> None:
        """Note the pages that a decision writes."""
        self._pages = [key for key in decision.put if key[0] is DocumentKind.LEDGER] or self._pages


class SharedBook:
    """One book, shared by the callers of this process."""

    def __init__(
        self, decided: Decider, name: str, observe: Callable[[Rooms, tuple[Call, ...]], None]
    ) -> None:
        """`observe` gets the room in limits, and the runs called from lines, after each decision."""
        self._decided: Final = decided
        self._name: Final = name
        self._observe: Final = observe
        self._loading: Final = _LoadChoice()
        self._queue: Final[deque[Request | Release]] = deque()
        self._due = 0
        """How many entries at the head of the queue may not wait."""
        self._batch: list[Request | Release] = []
        """The entries of the decision that is under way."""
        self._serving: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._uncalled: Sequence[str] = ()
        """Standings whose lines have more runs to call."""
        self._calls: tuple[Call, ...] = ()
        """The calls of the latest decision, committed or not."""
        self._swept_at = float("-inf")

    async def decide(self, rule: Rule, wants: Iterable[Wanted] = (), *, creates: bool = True) -> Any:
        """Apply a rule and return its result. `wants` are loaded ahead; each other document costs a new start.

        Raises: the rule's refusal; ExecutionNotFound without a book, unless it `creates` one; Unavailable,
            OutcomeUnknown.
        """
        return await self.submit(Request(rule, wants, creates=creates)).outcome()

    def submit(self, request: Request) -> Request:
        """Queue a request."""
        self._queue.append(request)
        self.flush()
        return request

    def release(self, run: Release, *, may_wait: bool) -> None:
        """Queue a release. If it fails, `check` makes up for it. `may_wait`: an admission is about to follow."""
        self._queue.append(run)
        if not may_wait:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RELEASED_WITHIN_S, self.flush)

    def flush(self) -> None:
        """Have everything decided that is queued."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._due = len(self._queue)
        if self._due and self._serving is None:
            self._serving = asyncio.create_task(self._serve())

    @property
    def has_releases(self) -> bool:
        """Whether releases are not committed yet."""
        return Release in map(type, (*self._batch, *self._queue))

    async def wait_settled(self) -> None:
        """Wait for the decisions that are under way."""
        if self._serving is not None:
            with suppress(FlowFabricError):  # their callers get the error
                await self.decide(lambda _: None, creates=False)

    async def _serve(self) -> None:
        try:
            while self._due > 0 or self._uncalled:
                self._batch = [self._queue.popleft() for _ in range(min(len(self._queue), TOGETHER_MAX))]
                self._due -= len(self._batch)
                await self._answer(self._batch)
        except BaseException:
            for request in _requests((*self._batch, *self._queue)):
                request.resolve(OutcomeUnknown("the store was closed"))
            self._queue.clear()
            raise
        finally:
            self._batch, self._serving = [], None

    async def _answer(self, batch: list[Request | Release]) -> None:
        self._calls = ()
        try:
            reply = await self._commit(batch)
        except Exception as error:
            for request in _requests(batch):
                request.resolve(own_copy(error))
            if isinstance(error, OutcomeUnknown):
                self._observe({}, self._calls)  # a run that is woken in vain joins its line again
            return
        self._uncalled = reply.uncalled
        for request, outcome in zip(_requests(batch), reply.outcomes, strict=True):
            request.resolve(outcome)
        self._observe(reply.rooms, reply.calls)

    async def _commit(self, batch: list[Request | Release]) -> _Reply:
        uncalled, self._uncalled = self._uncalled, ()
        wants = _wants_of(batch) | wants_of_standings(uncalled)
        wants, is_remembered = self._loading.choose(wants, has_releases=Release in map(type, batch))

        def decide(loaded: Loaded, now_ms: int) -> Decision[Any]:
            book = Book(loaded, now_ms, wants)
            try:
                reply = _apply(book, batch, uncalled)
            except NotLoaded as missing:
                wants.update(missing.wants)
                return Decision(more_wants=missing.wants)
            decision, self._calls = book.decision(reply), reply.calls
            self._loading.note(decision)
            return decision

        def question() -> DecisionRequest:
            keeps = tuple(wants) if is_remembered else ()
            follows = partial(self._loading.follows, is_remembered=is_remembered)
            return DecisionRequest(
                execution_id, None, decide, wants=tuple(wants), keeps=keeps, follows=follows
            )

        execution_id = book_id(self._name, self._decided.home.partitions)
        try:
            return await self._decided.answer(question())
        except ExecutionNotFound:
            if not any(request.creates for request in _requests(batch)):
                raise
        await create_hidden(self._decided, execution_id, BOOKS, BOOK_LANE, BOOK_KIND)
        with after_creating():
            return await self._decided.answer(question())

    # Holders whose release never came -----------------------------------------------------------------------------

    async def check(self) -> None:
        """Take back the shares of runs whose leases are over, and call from lines whose first run has gone."""
        due: list[Holder] = await self.decide(
            lambda book: [holder for holder in book.holders() if holder.check_at_ms <= book.now_ms],
            (ALL_HOLDERS,),
        )
        leases: dict[ExecutionId, tuple[int, int]] = {}
        for start in range(0, len(due), AT_ONCE):
            some = due[start : start + AT_ONCE]
            found = await asyncio.gather(*map(self._claim_of, some))
            leases |= {each.execution_id: lease for each, lease in zip(some, found, strict=True) if lease}

        def rule(book: Book) -> None:
            admission.release_lost(book, due, leases)
            book.touch_lines()

        await self.decide(rule, (ALL_HOLDERS, (LIMIT, None), (STANDING, None)))
        if time.monotonic() >= self._swept_at + SWEPT_AFTER_S:
            self._swept_at = time.monotonic()
            await self.decide(Book.sweep)

    async def _claim_of(self, holder: Holder) -> tuple[int, int] | None:
        """As `lease_of`; None also for a called run that no worker will claim.

        One that waits for busy workers or another limit keeps its slot: it might never get all at once otherwise.
        """
        lease = await self.lease_of(holder.execution_id)
        is_called = lease is not None and lease[0] == holder.lease_epoch == 0
        if not is_called or holder.check_at_ms < holder.since_ms + limits.SLOT_KEPT_MS:
            return lease
        with suppress(ExecutionNotFound):
            command = ExecutionDescribe(execution_id=holder.execution_id)
            waiting = (await self._decided.stores["execution"].describe(command)).waiting
            if waiting is None or waiting.reason not in _UNSERVED:
                return lease
        return None

    async def lease_of(self, execution_id: ExecutionId) -> tuple[int, int] | None:
        """Return the epoch and expiry of a run's lease; epoch 0 while it can be claimed."""

        def read(loaded: Loaded, now_ms: int) -> Decision[Any]:
            state, lease = loaded.record.state, loaded.record.lease
            if state.eligibility_state is EligibilityState.ELIGIBLE_NOW:
                return Decision(reply=(0, now_ms + limits.HOLDERS_CHECKED_WITHIN_MS))
            if lease is None or state.ownership_state is not OwnershipState.LEASED:
                return Decision()
            return Decision(reply=(lease.lease_epoch, lease.expires_at_ms))

        try:
            return await self._decided.decide(execution_id, read)
        except ExecutionNotFound:
            return None


def _requests(batch: Iterable[Request | Release]) -> list[Request]:
    return [each for each in batch if isinstance(each, Request)]


def _wants_of(batch: Sequence[Request | Release]) -> set[Wanted]:
    wants: set[Wanted] = set()
    runs: list[Admit | Release] = []
    for each in batch:
        if isinstance(each, Release):
            runs.append(each)
        elif isinstance(each, AdmitRequest):
            runs += each.runs
        else:
            wants.update(each.wants)
    return wants | wants_of_runs(runs)


def wants_of_runs(runs: Sequence[Admit | Release]) -> set[Wanted]:
    """Name the documents that admitting or releasing these runs reads."""
    needs = {need for needs, _ in groupby([run.needs for run in runs]) for need in needs}
    return {
        *[holder_key(run.execution_id) for run in runs],
        *(w for need in needs for w in wants_of_need(need)),
    }


def _apply(book: Book, batch: Sequence[Any], uncalled: Iterable[str]) -> _Reply:
    """Decide requests in their order; neighbouring admissions and releases are counted together."""
    outcomes: list[Any] = []
    for key in uncalled:
        book.standing(key)
    for kind, neighbours in groupby(batch, type):
        group = list(neighbours)
        if kind is Release:
            admission.release(book, *group)
        elif kind is AdmitRequest and admission.admit_all(book, [run for each in group for run in each.runs]):
            outcomes += [None] * len(group)
        else:
            for request in group:
                try:
                    outcomes.append(request.rule(book))
                except Refused as refusal:
                    outcomes.append(refusal)
    calls, more = limit_lines.call_up(book)
    return _Reply(outcomes, book.rooms(), calls, more)
