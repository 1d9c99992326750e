"""Notices of lost leases, which reach their workers at once.

The process that ends a lease tells all processes of the store, and each remembers it for a while: a worker may be about
to ask. Nothing is written. If a notice is lost, the next renewal shows the loss.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.contract.ids import ExecutionId

if TYPE_CHECKING:
    from flowfabric.backends.wakeups import Waiter, Wake

KEPT_S: Final = 20.0
"""How long an unread notice is kept: a renewal has shown the loss by then."""
KEPT_MAX: Final = 10_000


class LostLease(msgspec.Struct, frozen=True, array_like=True):
    """A worker that has lost a run."""

    namespace: str
    worker_instance: str
    execution_id: ExecutionId

    def encode(self) -> str:
        """Write it as a message."""
        return msgspec.json.encode(self).decode()


_DECODER: Final = msgspec.json.Decoder(LostLease)


def decode(message: str | bytes) -> LostLease | None:
    """Read a message; one that cannot be read is of another version."""
    try:
        return _DECODER.decode(message)
    except msgspec.MsgspecError:
        return None


class LostLeases:
    """The notices that one process has received. Safe from any thread; waiters belong to their event loops."""

    def __init__(self) -> None:
        self._lock: Final = threading.Lock()
        self._known: Final[OrderedDict[LostLease, float]] = OrderedDict()
        self._waiting: Final[dict[tuple[str, str], set[Waiter]]] = {}

    def hear(self, lost: LostLease) -> list[Wake]:
        """Remember a lost lease, and wake its worker."""
        now = time.monotonic()
        with self._lock:
            self._known[lost] = now
            while self._known and (
                len(self._known) > KEPT_MAX or next(iter(self._known.values())) < now - KEPT_S
            ):
                self._known.popitem(last=False)
            waiters = self._waiting.get((lost.namespace, lost.worker_instance), ())
            return [(waiter.loop, waiter.wake) for waiter in waiters]

    def take(self, namespace: str, worker_instance: str) -> tuple[ExecutionId, ...]:
        """Return the runs that a worker has lost, and forget them."""
        if not self._known:
            return ()
        with self._lock:
            found = [
                lost
                for lost in self._known
                if (lost.namespace, lost.worker_instance) == (namespace, worker_instance)
            ]
            for lost in found:
                del self._known[lost]
        return tuple(lost.execution_id for lost in found)

    def add(self, namespace: str, worker_instance: str, waiter: Waiter) -> None:
        """Have a worker woken when it loses a lease."""
        with self._lock:
            self._waiting.setdefault((namespace, worker_instance), set()).add(waiter)

    def remove(self, namespace: str, worker_instance: str, waiter: Waiter) -> None:
        """Forget a waiter."""
        with self._lock:
            waiters = self._waiting.get((namespace, worker_instance), set())
            waiters.discard(waiter)
            if not waiters:
                self._waiting.pop((namespace, worker_instance), None)

    def waiters(self) -> list[Waiter]:
        """Return all waiters."""
        with self._lock:
            return [waiter for waiters in self._waiting.values() for waiter in waiters]
