"""Lines of one namespace: denied runs join them, and called runs are woken. `rules/limit_lines.py` has the order.

What must stay true: a run joins a line only after it was delayed, so a called run either waits or has left for good.
Joins and wakes that fail are repeated; only the death of this process leaves a run to the end of its delay.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Final

from flowfabric.backends.composed.limits.book import SharedBook
from flowfabric.backends.deciding import Decider
from flowfabric.contract.errors import ExecutionNotFound, FlowFabricError
from flowfabric.contract.limit import HeldBy, Waiter
from flowfabric.rules import limit_lines
from flowfabric.rules.admission import Admit, Denial, release_called
from flowfabric.rules.limit_book import Book, wants_of_standings

CALLED_WITHIN_S: Final = 1.0
"""How long a claim waits for runs that are being woken."""
RETRIED_AFTER_S: Final = 1.0

Spawn = Callable[[Coroutine[None, None, None]], asyncio.Task[None]]


class Lines:
    """The lines of one book."""

    def __init__(self, decided: Decider, book: SharedBook, spawn: Spawn) -> None:
        self._decided: Final = decided
        self._book: Final = book
        self._spawn: Final = spawn
        self._calling: Final[set[asyncio.Task[None]]] = set()
        self._unjoined: list[tuple[Admit, Denial]] = []
        self._unwoken: list[limit_lines.Call] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.joined = 0
        """How many runs this process has put into lines."""

    async def wait_settled(self) -> None:
        """Wait a while until the runs are awake that earlier releases have made room for."""
        await self._book.wait_settled()
        until = time.monotonic() + CALLED_WITHIN_S
        # A run that has left makes room for another call.
        while self._calling and (left_s := until - time.monotonic()) > 0:
            await asyncio.wait(self._calling, timeout=left_s)

    async def join(self, denied: Sequence[tuple[Admit, Denial]]) -> None:
        """Put delayed runs into their lines."""
        if not denied:
            return
        self.joined += len(denied)
        keys = {denial.line for _, denial in denied}

        def join(book: Book) -> None:
            limit_lines.load_ends(book, keys)
            for run, denial in denied:
                assert denial.again_at_ms is not None, "a run in line is delayed"
                misses_limit = any(each.reason is HeldBy.MISSING for each in denial.held)
                waiter = Waiter(
                    run.execution_id, denial.again_at_ms, denial.estimate, run.is_new, misses_limit
                )
                limit_lines.join(book, denial.line, run.line, waiter)

        try:
            await self._book.decide(join, wants_of_standings(keys))
        except FlowFabricError:
            self._unjoined += denied
            self._retry_later()

    def call(self, calls: Sequence[limit_lines.Call]) -> None:
        """Wake called runs in the background."""
        if calls:
            calling = self._spawn(self._call(calls))
            self._calling.add(calling)
            calling.add_done_callback(self._calling.discard)

    async def _call(self, calls: Sequence[limit_lines.Call]) -> None:
        found = await asyncio.gather(*map(self._wake, calls))
        if gone := limit_lines.find_leavers(calls, found):
            with suppress(FlowFabricError):  # the timers make up for it
                await self._book.decide(lambda book: release_called(book, gone))

    async def _wake(self, call: limit_lines.Call) -> bool:
        """Wake a run; return False if it is known to have left the line."""
        try:
            return await self._decided.decide(
                call.waiter.execution_id, lambda loaded, now_ms: limit_lines.wake(loaded, call, now_ms)
            )
        except ExecutionNotFound:
            return False
        except FlowFabricError:
            self._unwoken.append(call)
            self._retry_later()
            return True

    def _retry_later(self) -> None:
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(RETRIED_AFTER_S, self._retry)

    def _retry(self) -> None:
        unjoined, unwoken = self._unjoined, self._unwoken
        self._timer, self._unjoined, self._unwoken = None, [], []
        self._spawn(self.join(unjoined))
        self.call(unwoken)

    def close(self) -> None:
        """Try failed joins and wakes now, and set no more timers."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._unjoined or self._unwoken:
            self._retry()
