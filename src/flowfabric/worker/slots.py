"""Counting: how many handlers run, how many more may be claimed, and of which kinds.

A slot is reserved before its claim is sent and given back when the claim is answered; it is in use from a lease to the
end of its handler. One that was told to stop and does not is stuck: others take its place. Attempts whose report is
still on its way hold no slot, but at most as many of them as there are slots: a store that takes claims and no reports
must not pile up work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from flowfabric.contract import limits
from flowfabric.contract.ids import Kind
from flowfabric.deadlines import within


class Reservation(msgspec.Struct, frozen=True):
    """Slots set aside for one claim, and the kinds it may bring."""

    size: int
    kinds: tuple[Kind, ...]
    capped: tuple[str, ...]


class Slots:
    """The slots of one worker. Belongs to one event loop."""

    def __init__(self, size: int, caps: Mapping[str, int], renamed: Mapping[str, str] | None = None) -> None:
        """Make `size` slots; `caps` bounds single tasks. `renamed` has the task of each former name."""
        self.size: Final = size
        self.running: int = 0
        """Handlers running."""
        self.stuck: int = 0
        """How many of them do not stop."""
        self._open: int = 0
        self._reserved: int = 0
        self._caps: Final = dict(caps)
        self._renamed: Final = dict(renamed or {})
        self._of_kind: dict[str, int] = dict.fromkeys(caps, 0)
        self._stuck_of_kind: dict[str, int] = dict.fromkeys(caps, 0)
        self._waiting: set[asyncio.Future[None]] = set()
        self._capped_claim: asyncio.Task[object] | None = None
        self._capped_kinds: frozenset[str] = frozenset()
        self._restarting: bool = False
        self._has_plenty: bool = False
        """The last claim for kinds without a cap brought all it had room for."""

    async def reserve(self, claimer: int, kinds: tuple[Kind, ...]) -> Reservation:
        """Wait until something can be claimed and set the slots for it aside.

        Kinds with a cap are left to claimer 0, and are asked for only while they are below it.
        """
        while True:
            # Everything that ends in this turn of the loop is counted before the claim is sized.
            await asyncio.sleep(0)
            found = self.try_reserve(claimer, kinds)
            if found is not None:
                return found
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.add(waiter)
        try:
            await waiter
        finally:
            self._waiting.discard(waiter)

    def try_reserve(self, claimer: int, kinds: tuple[Kind, ...]) -> Reservation | None:
        """Set slots aside for what can be claimed now; None when there is no room."""
        running = self.running - min(self.stuck, self.size)
        free = min(self.size - running, 2 * self.size - self._open) - self._reserved
        if self._caps and claimer != 0:
            # Kinds with a cap are claimer 0's alone: a claim that waits for other work must leave it a slot, and up to
            # half of them while there is not enough of that work.
            room = sum(cap - self._of_kind[kind] for kind, cap in self._caps.items())
            left = 0 if self._has_plenty else min(room, free // 2)
            free -= max(left, 1 if self._capped_claim is None else 0)
        size = min(free, limits.CLAIM_TASKS_MAX)
        if size <= 0:
            return None
        capped: tuple[str, ...] = ()
        if self._caps:
            room = (
                {kind: self._caps[kind] - self._of_kind[kind] for kind in self._caps} if claimer == 0 else {}
            )
            capped = tuple(kind for kind, left in room.items() if left > 0)
            closed = self._caps.keys() - capped
            kinds = tuple(kind for kind in kinds if self._renamed.get(kind, kind) not in closed)
            if not kinds:
                return None
            size = min([size, *(room[kind] for kind in capped)])
            for kind in capped:
                self._of_kind[kind] += size
            if claimer == 0:
                self._capped_claim = asyncio.current_task()
                self._capped_kinds = frozenset(capped)
        self._reserved += size
        return Reservation(size, kinds, capped)

    def give_back(self, reservation: Reservation, granted: int = 0) -> None:
        """End a reservation: its claim was answered and its leases, `granted` in number, are begun next."""
        self._reserved -= reservation.size
        if not reservation.capped:
            self._has_plenty = granted >= reservation.size
        for kind in reservation.capped:
            self._of_kind[kind] -= reservation.size
        if self._capped_claim is not None and self._capped_claim is asyncio.current_task():
            self._capped_claim = None
        self.wake()

    def take_restart(self, claimer: int) -> bool:
        """Say, once, whether a claimer's claim was cancelled from here, to be sent again with other kinds."""
        restarting = claimer == 0 and self._restarting
        if restarting:
            self._restarting = False
        return restarting

    def begin(self, kind: str) -> None:
        """Take a slot for a handler."""
        self.running += 1
        self._open += 1
        if kind in self._of_kind:
            self._of_kind[kind] += 1

    def end(self) -> None:
        """Free a handler's slot; its report may still be on its way."""
        self.running -= 1
        self.wake()

    def leave_cap(self, kind: str) -> None:
        """Count an attempt no more towards its task's cap."""
        if kind in self._of_kind:
            self._of_kind[kind] -= 1
            claim = self._capped_claim
            if claim is not None and kind not in self._capped_kinds:
                # The claim that waits for work was sent while this kind was at its cap: ask again, with it.
                self._capped_claim = None
                self._restarting = True
                claim.cancel()
            self.wake()

    def note_stuck(self, kind: str, change: int) -> None:
        """Count handlers that are stuck, one more or less. They still count towards their task's cap."""
        self.stuck += change
        if kind in self._caps:
            self._stuck_of_kind[kind] += change
        self.wake()

    @property
    def blocked_kinds(self) -> tuple[str, ...]:
        """The kinds of which stuck handlers leave no room for any more; `*` for all."""
        if self.stuck >= 2 * self.size:
            return ("*",)
        full = [kind for kind, stuck in self._stuck_of_kind.items() if stuck >= self._caps[kind]]
        return (*full, *(former for former, kind in self._renamed.items() if kind in full))

    @property
    def is_worn_out(self) -> bool:
        """Say whether as many handlers are stuck as there are slots, or as a kind may have."""
        return self.stuck >= self.size or bool(self.blocked_kinds)

    def close(self) -> None:
        """Note that an attempt's report is done."""
        self._open -= 1
        self.wake()

    def wake(self) -> None:
        """Have all waiters check their condition again."""
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_result(None)

    async def wait_idle(self, timeout_s: float, is_enough: Callable[[], bool] = lambda: False) -> None:
        """Wait until only stuck handlers run, `is_enough` holds, or the time is over."""
        with suppress(TimeoutError):
            async with within(timeout_s):
                while self.running > self.stuck and not is_enough():
                    await self._wait_for_change()
