"""Reads of the worker registry, and the form in which several stores keep a worker's queues and tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.wakeups import Waiter, Wakeups
from flowfabric.contract.errors import Corrupt
from flowfabric.contract.ids import Kind, Lane, Namespace, WorkerInstance
from flowfabric.contract.worker import (
    LeasesLost,
    WorkerList,
    WorkerListen,
    WorkerPage,
    WorkerRecord,
    WorkerRegister,
    info,
)
from flowfabric.virtual_time import loop_time

Load = Callable[[WorkerList, str, int], Awaitable[tuple[Sequence[tuple[WorkerRecord, int]], int]]]
"""Loads instances of a namespace after a name, at most so many, with how many leases each holds; and the time."""


class WorkerReads:
    """Reads of the worker registry of one store."""

    def __init__(
        self, load: Load, wakeups: Wakeups, begin: Callable[[], Awaitable[Any]] | None = None
    ) -> None:
        """`begin` returns once the store is subscribed to other processes' news, or cannot be."""
        self._load = load
        self._wakeups = wakeups
        self._begin = begin

    async def listen(self, command: WorkerListen) -> LeasesLost:
        """Return the leases that an instance has lost lately, or wait for the next."""
        command.check()
        until = loop_time() + command.wait_ms / 1_000
        if self._begin is not None:
            await self._begin()
        lost_leases, worker = self._wakeups.lost_leases, (command.namespace, command.worker_instance)
        waiter = Waiter()
        lost_leases.add(*worker, waiter)
        try:
            self._wakeups.refuse_closed()
            found = lost_leases.take(*worker)
            is_woken = command.wait_ms > 0
            # A store wakes all waiters when it may have missed news: SQLite each second, while other processes write.
            while is_woken and not found:
                is_woken = await waiter.wait(until - loop_time())
                waiter.rest()
                self._wakeups.refuse_closed()
                found = lost_leases.take(*worker)
        finally:
            lost_leases.remove(*worker, waiter)
        return LeasesLost(lost=found)

    async def list(self, command: WorkerList) -> WorkerPage:
        """List the instances of a namespace by name. The cursor is the name of the last instance on the page."""
        command.check()
        found, now_ms = await self._load(command, command.cursor or "", command.limit + 1)
        page = tuple(info(worker, leases, now_ms) for worker, leases in found[: command.limit])
        return WorkerPage(
            workers=page, next_cursor=page[-1].worker_instance if len(found) > command.limit else None
        )


class _Details(msgspec.Struct, array_like=True, frozen=True):
    lanes: tuple[Lane, ...]
    kinds: tuple[Kind, ...]
    capabilities: tuple[str, ...]


_DETAILS: Final = msgspec.json.Decoder(_Details)


def details_of(command: WorkerRegister) -> bytes:
    """Encode what an instance can run; functions do not look at it."""
    return msgspec.json.encode(_Details(command.lanes, command.kinds, command.described))


def worker_of(namespace: str, instance: str, details: str | bytes, **fields: Any) -> WorkerRecord:
    """Build a registered instance from what is stored of it."""
    try:
        found = _DETAILS.decode(details)
    except msgspec.MsgspecError as error:
        raise Corrupt(f"the registered worker {instance} cannot be read: {error}") from error
    return WorkerRecord(
        worker_instance=WorkerInstance(instance),
        namespace=Namespace(namespace),
        lanes=found.lanes,
        kinds=found.kinds,
        capabilities=found.capabilities,
        **fields,
    )
