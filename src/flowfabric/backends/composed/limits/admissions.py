"""The admissions of all namespaces in one process, and the ends of leases, which do not name their namespace."""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Coroutine
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from flowfabric.backends.composed.limits.admission import Admission, RunLimits
from flowfabric.backends.deciding import Decider
from flowfabric.contract import gates
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import ExecutionReadInfo
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.limit import Need, book_of
from flowfabric.rules.admission import Release

BOOKS_MAX: Final = 4_096
"""Namespaces whose limits a process remembers; it reads those of the others again."""
CLOSED_WITHIN_S: Final = 5.0
"""How long closing the store waits for releases."""
ENDED_WITHIN_S: Final = 1.0
"""How long reading a limit waits for leases that are ending."""


class _Ending:
    """The time between the end of a lease and the queueing of its release."""

    __slots__ = ("_all", "_is_over")

    def __init__(self, endings: set[asyncio.Future[None]]) -> None:
        self._all: Final = endings
        self._is_over: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()

    def __enter__(self) -> None:
        self._all.add(self._is_over)

    def __exit__(self, *_: object) -> None:
        self._all.discard(self._is_over)
        self._is_over.set_result(None)


class Admissions:
    """One `Admission` for each namespace in use."""

    def __init__(self, decided: Decider) -> None:
        self._decided: Final = decided
        self._by_book: Final[OrderedDict[str, Admission]] = OrderedDict()
        self._evicted: Final[WeakSet[Admission]] = WeakSet()
        """Claims may still use these, and their lines may have calls to repeat."""
        self._admitted: Final[OrderedDict[ExecutionId, RunLimits]] = OrderedDict()
        self._with_implied: Final[set[str]] = set()
        self._background: Final[set[asyncio.Task[None]]] = set()
        self._endings: Final[set[asyncio.Future[None]]] = set()

    def of(self, namespace: str) -> Admission:
        """Return the admission of a namespace."""
        return self.of_book(book_of(namespace))

    def of_book(self, book: str) -> Admission:
        """Return the admission of a book."""
        found = self._by_book.get(book)
        if found is not None:
            self._by_book.move_to_end(book)
            return found
        found = self._by_book[book] = Admission(
            self._decided, book, self._admitted, self._with_implied, self._spawn
        )
        if len(self._by_book) > BOOKS_MAX:
            self._evicted.add(self._by_book.popitem(last=False)[1])
        return found

    def needs_of(self, execution_id: ExecutionId) -> tuple[Need, ...]:
        """Return the limits of a run, if this process has admitted it."""
        admitted = self._admitted.get(execution_id)
        return admitted.needs if admitted is not None else ()

    def concerns(self, execution_id: ExecutionId, route: str | None) -> bool:
        """Say whether a run may hold shares of limits."""
        is_gated = route is not None and gates.GATE in route
        return is_gated or execution_id in self._admitted or bool(self._with_implied)

    def ending(self) -> _Ending:
        """Surround the end of a lease and its `ended`: the run's new state is readable before its release is queued."""
        return _Ending(self._endings)

    async def wait_settled(self) -> None:
        """Wait a while for the leases that are ending."""
        if self._endings:
            await asyncio.wait(self._endings, timeout=ENDED_WITHIN_S)

    async def note_end(
        self,
        execution_id: ExecutionId,
        lease_epoch: int | None,
        lane: str | None,
        route: str | None,
        *,
        goes_on: bool = False,
        runs_until_ms: int | None = None,
        spares_task: bool = False,
    ) -> None:
        """Queue the release of a run whose lease has ended; `Release` describes the options.

        Later requests of this process are decided after it. If it fails, the timers make up for it.
        """
        take = self._admitted.pop if runs_until_ms is None else self._admitted.get
        book, needs = take(execution_id, None) or (gates.book_of(route or ""), ())
        if book is None and any(each.implied.concerns(lane, route) for each in self._by_book.values()):
            with suppress(FlowFabricError):
                info = await self._decided.stores["execution"].read_info(
                    ExecutionReadInfo(execution_id=execution_id)
                )
                book = book_of(info.namespace)
        if book is not None:
            self.of_book(book).release(
                Release(execution_id, lease_epoch, needs, goes_on, runs_until_ms, spares_task)
            )

    def beside(self, work: Coroutine[None, None, None]) -> None:
        """Run something in the background; closing the store waits a while for it."""
        self._spawn(work)

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def close(self) -> None:
        """Wait a while for all releases; shares that are left come back with the timers."""
        until = time.monotonic() + CLOSED_WITHIN_S
        for _ in range(2):  # a release may call runs from a line, and a call that fails is repeated once
            for admission in (*self._by_book.values(), *self._evicted):
                admission.close()
            while self._background and (left_s := until - time.monotonic()) > 0:
                await asyncio.wait(self._background, timeout=left_s)

    async def check(self, book: ExecutionId) -> None:
        """Take back the shares of runs whose leases are over."""
        await self.of_book(book[-12:]).book.check()
