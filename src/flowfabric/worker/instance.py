"""One worker instance as the store knows it: its registration, its claims, and the keeper of its leases.

The worker that runs tasks and the client that claims them by hand are both one. It is made in the process that it works
in, and what that process forks can use nothing of it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final

from flowfabric.backends.forked import keep_from_forks
from flowfabric.client.durations import Duration
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError, Misuse, Refused
from flowfabric.contract.ids import ClaimId, Kind
from flowfabric.contract.lease import LeaseClaim
from flowfabric.contract.worker import WorkerMarkDead, WorkerRegister
from flowfabric.deadlines import within
from flowfabric.lazy_tasks import keep_tasks_lazy
from flowfabric.signals import shield_forks
from flowfabric.telemetry import log
from flowfabric.virtual_time import is_virtual
from flowfabric.worker.heartbeat import BLOCKED_WARNING_S, LeaseKeeper, StoresFactory, lease_ttl_ms
from flowfabric.worker.threads import refuse_green_threads

_LOG: Final = log.get_logger("flowfabric.worker")

LEAVE_DEADLINE_S: Final = 5.0


class Instance:
    """One worker instance. Belongs to the event loop in which it is opened."""

    def __init__(
        self,
        stores: Stores,
        registration: WorkerRegister,
        *,
        lease_ttl: Duration | None,
        stores_factory: StoresFactory | None,
        blocked_warning_s: float = BLOCKED_WARNING_S,
    ) -> None:
        """Describe it; nothing is asked of the store.

        Raises: Misuse when the registration or the time of its leases is out of range.
        """
        self._made_in = os.getpid()
        self._stores = stores
        self._factory = stores_factory
        self._blocked_warning_s = blocked_warning_s
        self._is_registered = False
        self._unshield: Callable[[], None] | None = None
        self.registration: Final = registration
        self.lease_ttl_ms: Final = lease_ttl_ms(stores, lease_ttl)
        self.keeper: LeaseKeeper | None = None
        """Renews its leases, from `open` on."""
        try:
            registration.check()
            self.claim(wait_ms=0).check()
        except Refused as error:
            raise Misuse(f"worker: {error.message}", **error.details) from error

    def claim(
        self,
        *,
        wait_ms: int,
        kinds: tuple[Kind, ...] | None = None,
        max_tasks: int = 1,
        claim_id: ClaimId | None = None,
    ) -> LeaseClaim:
        """Return the command that claims for it; without `kinds`, whatever it handles."""
        registration = self.registration
        return LeaseClaim(
            worker_id=registration.worker_id,
            worker_instance=registration.worker_instance,
            namespace=registration.namespace,
            lanes=registration.lanes,
            kinds=registration.kinds if kinds is None else kinds,
            capabilities=registration.capabilities,
            max_tasks=max_tasks,
            lease_ttl_ms=self.lease_ttl_ms,
            wait_ms=wait_ms,
            claim_id=claim_id,
        )

    def check_process(self) -> None:
        """Refuse a process without real threads, and a fork of the one that made this instance.

        Both would be one instance to the store, and a run that one of them claims would run in each.
        """
        if not is_virtual(asyncio.get_running_loop()):
            refuse_green_threads()
        if self._made_in != os.getpid():
            raise Misuse(
                "this worker was made before the process forked: make one in each process, after the fork"
            )

    def open(self, noted: WorkerRegister | None = None) -> LeaseKeeper:
        """Keep it from this process's forks, and return its lease keeper, not yet started.

        `noted` is the registration with the worker's current state.
        """
        keep_tasks_lazy()
        self.check_process()
        keep_from_forks(self._stores)
        self._unshield = shield_forks()
        self.keeper = LeaseKeeper(
            self._stores,
            self._factory,
            lease_ttl_ms=self.lease_ttl_ms,
            registration=noted or self.registration,
            blocked_warning_s=self._blocked_warning_s,
        )
        return self.keeper

    async def register(self, registration: WorkerRegister) -> None:
        """Enter the registry, or change the entry."""
        await self._stores.worker.register(registration)
        self._is_registered = True

    async def leave(self, reason: str = "stopped") -> None:
        """Leave the registry now. Without an acknowledged entry the store may be away; entries also lapse."""
        command = WorkerMarkDead(
            worker_instance=self.registration.worker_instance,
            namespace=self.registration.namespace,
            reason=reason,
        )
        try:
            if self._is_registered:
                async with within(LEAVE_DEADLINE_S):
                    await self._stores.worker.mark_dead(command)
        except (FlowFabricError, TimeoutError) as error:
            _LOG.info("worker_left_silently", error=str(error) or f"no answer within {LEAVE_DEADLINE_S:g} s")
        if self._unshield is not None:
            self._unshield()
