"""Claims around a store's slow searches for work: they wait, are repeated, or are given up.

The store brings the look itself. What must stay true: a lease whose caller is gone is handed back, unless the caller
comes again with the same claim id; and claims of one id in one process go one after another.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Protocol, TypeVar

from flowfabric.backends.wakeups import ClaimWaiter, Topic, Wakeups
from flowfabric.contract.errors import FlowFabricError, OutcomeUnknown
from flowfabric.contract.ids import ClaimId
from flowfabric.contract.lease import Lease, LeaseClaim, LeaseRelease, LeasesClaimed
from flowfabric.contract.transient import TRANSIENT
from flowfabric.deadlines import is_cancelling

HAND_BACK_WITHIN_S: Final = 1.0
"""How long closing waits for leases to be handed back whose callers are gone."""
REPEATED_FOR_S: Final = 10.0
"""How long a call is repeated that ends what a caller has left behind."""
REPEATED_AFTER_S: Final = 0.05

T = TypeVar("T")

_Key = tuple[str, str, ClaimId]


Ending = Callable[[], Awaitable[tuple[Lease, ...]]]
"""Ends a claim in the store, where it has an id, and returns what it got there unless that is another caller's by now.

It may be repeated until it is answered.
"""


class ClaimWakes(Protocol):
    """The source of wake-ups for waiting claims."""

    def enter(self, command: LeaseClaim) -> ClaimWaiter:
        """Register a claim that waits for work."""
        ...

    def leave(self, waiter: ClaimWaiter, *, served: bool) -> Ending | None:
        """Forget a claim that ends; `served`: its latest look was carried out.

        Returns how to end it in the store; None: the store does not know that it waits.
        """
        ...

    async def sleep(self, waiter: ClaimWaiter, timeout_s: float) -> tuple[Lease, ...]:
        """Sleep until work may exist for the claim, or the timeout; return what it was leased meanwhile."""
        ...


class Look(Protocol):
    """Claims once, without waiting for work."""

    def __call__(
        self, command: LeaseClaim, *, is_again: bool, woken: Topic | None, until: float | None
    ) -> Coroutine[Any, Any, tuple[Lease, ...]]:
        """Lease what there is, best first.

        `is_again`: an earlier look of this call found nothing; `woken`: the work that it was woken for; `until`: the
        monotonic instant at which the caller stops waiting, None when it does not wait.
        """
        ...


class _Open:
    """A claim id that is in use: how many callers use it now, how many ever did while it was, what they were told."""

    __slots__ = ("answered", "calls", "ending", "lock", "users")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.users = 0
        self.calls = 0
        self.answered: set[str] = set()
        self.ending: Ending | None = None
        """How to end it in the store, once its last caller has gone."""


class Claiming:
    """Carries out claims by looking, and sleeping in between."""

    def __init__(
        self,
        *,
        wakeups: Wakeups,
        wakes: ClaimWakes,
        look: Look,
        release: Callable[[LeaseRelease], Awaitable[object]],
        closed: str,
    ) -> None:
        self._wakeups = wakeups
        self._wakes = wakes
        self._look_once = look
        self._release = release
        self._closed = closed
        self._open: Final[dict[_Key, _Open]] = {}
        self._looking: Final[set[asyncio.Task[Any]]] = set()
        self._handing_back: Final[set[asyncio.Task[None]]] = set()
        self._waiting = 0
        self._nobody_waits: Final = asyncio.Event()

    async def claim(self, command: LeaseClaim) -> LeasesClaimed:
        """Lease eligible executions, waiting for work."""
        if command.claim_id is None:
            return await self._claim(command, None)
        key = (command.namespace, command.worker_instance, command.claim_id)
        used = self._open.setdefault(key, _Open())
        used.users += 1
        used.calls += 1
        try:
            claimed = await self._claim(command, used)
            used.answered.update(lease.lease_id for lease in claimed.leases)
            return claimed
        finally:
            used.users -= 1
            self._forget(key, used)

    async def _claim(self, command: LeaseClaim, used: _Open | None) -> LeasesClaimed:
        if command.wait_ms == 0:
            leases = await self._look(command, used, is_again=False, woken=None, until=None)
            return LeasesClaimed(leases=leases)
        deadline = time.monotonic() + command.wait_ms / 1_000
        waiter = self._wakes.enter(command)
        self._waiting += 1
        served, is_again = False, False
        try:
            while True:
                served = False
                self._wakeups.look(waiter)
                leases = await self._look(
                    command, used, is_again=is_again, woken=waiter.looking, until=deadline
                )
                served, is_again = True, True
                left_s = deadline - time.monotonic()
                if not leases and left_s > 0:
                    leases = await self._wakes.sleep(waiter, left_s)
                    if not leases:
                        continue
                return LeasesClaimed(leases=leases)
        finally:
            ending = self._wakes.leave(waiter, served=served)
            if ending is not None and used is not None and used.users == 1:
                # Who else uses its id sees to that otherwise.
                used.ending = ending
                if not used.lock.locked():
                    await used.lock.acquire()
                    self._hand_back_later(command, None, used)
                # Else the caller left during a look, which may have the claim wait yet: it is ended after that.
            self._waiting -= 1
            if self._waiting == 0:
                self._nobody_waits.set()

    async def _look(
        self,
        command: LeaseClaim,
        used: _Open | None,
        *,
        is_again: bool,
        woken: Topic | None,
        until: float | None,
    ) -> tuple[Lease, ...]:
        """Claim once. What is leased to a caller that goes away meanwhile is handed back."""
        if used is not None:
            await used.lock.acquire()
            # Another call with this id may have been granted what this one would have to answer with.
            is_again = is_again and used.calls == 1
        task = asyncio.create_task(self._look_once(command, is_again=is_again, woken=woken, until=until))
        self._looking.add(task)
        task.add_done_callback(self._looking.discard)
        try:
            leases = await asyncio.shield(task)
        except asyncio.CancelledError:
            if task.cancelled() and is_cancelling():
                raise
            if task.cancelled():
                raise OutcomeUnknown(f"{self._closed}; the call may have been sent") from None
            self._hand_back_later(command, task, used)
            used = None
            raise
        finally:
            if used is not None:
                used.lock.release()
        return leases

    def _hand_back_later(
        self, command: LeaseClaim, look: asyncio.Task[tuple[Lease, ...]] | None, used: _Open | None
    ) -> None:
        handing_back = asyncio.create_task(self._release_abandoned(command, look, used))
        self._handing_back.add(handing_back)
        handing_back.add_done_callback(self._handing_back.discard)

    async def _release_abandoned(
        self, command: LeaseClaim, look: asyncio.Task[tuple[Lease, ...]] | None, used: _Open | None
    ) -> None:
        """Hand back what was leased to a caller that has gone, unless somebody asks with its claim id."""
        try:
            leases = await _outcome(look) if look is not None else ()
            if used is not None and used.users > 0:
                return
            if used is not None and used.ending is not None:
                leases = await _outcome(call_until_answered(used.ending))
            told = used.answered if used is not None else ()
            await asyncio.gather(*(self._hand_back(lease) for lease in leases if lease.lease_id not in told))
        finally:
            if used is not None and command.claim_id is not None:
                used.ending = None
                used.lock.release()
                self._forget((command.namespace, command.worker_instance, command.claim_id), used)

    async def _hand_back(self, lease: Lease) -> None:
        with contextlib.suppress(FlowFabricError):
            # Where it fails, the lease expires by itself.
            await call_until_answered(lambda: self._release(LeaseRelease.unheard(lease)))

    def _forget(self, key: _Key, used: _Open) -> None:
        if used.users == 0 and not used.lock.locked() and self._open.get(key) is used:
            del self._open[key]

    async def close(self) -> None:
        """Hand back what is leased to callers that are gone, as far as the store answers soon; end the other claims."""
        if self._waiting:
            # They have been told that the store is being closed.
            self._nobody_waits.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._nobody_waits.wait(), HAND_BACK_WITHIN_S)
        if self._handing_back:
            await asyncio.wait(set(self._handing_back), timeout=HAND_BACK_WITHIN_S)
        ending = [*self._looking, *self._handing_back]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)


async def _outcome(leasing: Awaitable[tuple[Lease, ...]]) -> tuple[Lease, ...]:
    """Return what was leased; nothing when that failed."""
    (leases,) = await asyncio.gather(leasing, return_exceptions=True)
    return leases if not isinstance(leases, BaseException) else ()


async def call_until_answered(call: Callable[[], Awaitable[T]]) -> T:
    """Make a call again while its outcome is unknown or the store away: nobody else does.

    Raises: as the call; Unavailable after a while.
    """
    until, pause_s = time.monotonic() + REPEATED_FOR_S, REPEATED_AFTER_S
    while True:
        try:
            return await call()
        except TRANSIENT:
            if time.monotonic() + pause_s >= until:
                raise
        await asyncio.sleep(pause_s)
        pause_s *= 2
