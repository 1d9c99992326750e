"""The imperative surface: claim a task, hold it, end it. The `Worker` does the same by itself.

`WorkerClient` counts its leases and has them renewed in the background; a `ClaimedTask` is one lease.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from types import TracebackType
from typing import Final

from flowfabric.client.durations import Duration
from flowfabric.client.words import either
from flowfabric.contract import ids, limits
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import FlowFabricError, LeaseExpired, Misuse, WorkerAtCapacity
from flowfabric.contract.ids import (
    AttemptId,
    ClaimId,
    Kind,
    Lane,
    LeaseId,
    Namespace,
    WorkerId,
)
from flowfabric.contract.lease import (
    Lease,
    LeaseClaimGranted,
    LeaseGrant,
    LeaseGranted,
    ReclaimCapExceeded,
)
from flowfabric.contract.states import GrantPurpose
from flowfabric.contract.transient import is_unanswered, suppress_refusal
from flowfabric.contract.worker import WorkerRegister
from flowfabric.deadlines import clean_up
from flowfabric.payloads.settings import with_codec
from flowfabric.telemetry import log, metrics
from flowfabric.worker.app import names
from flowfabric.worker.heartbeat import LeaseKeeper, StoresFactory
from flowfabric.worker.identity import instance_name
from flowfabric.worker.instance import Instance
from flowfabric.worker.instants import Instant, read_instant
from flowfabric.worker.leases import DRAINING, release_of
from flowfabric.worker.manual_task import ClaimedTask, prepare

_LOG: Final = log.get_logger("flowfabric.worker")


class WorkerClient:
    """Claims tasks for one worker instance and keeps their leases alive. Use it as an async context manager."""

    def __init__(
        self,
        stores: Stores,
        *,
        worker_id: str,
        instance: str | None = None,
        namespace: str = ids.DEFAULT_NAMESPACE,
        queues: Iterable[str] | None = None,
        tasks: Iterable[str] | None = None,
        lanes: Iterable[str] | None = None,
        kinds: Iterable[str] | None = None,
        capabilities: Iterable[str] = (),
        max_concurrent: int = 1,
        lease_ttl: Duration | None = None,
        stores_factory: StoresFactory | None = None,
    ) -> None:
        """Describe the worker; entering the context registers it.

        `queues`: where it looks for runs, `default` unless given. `tasks`: the names of the tasks it runs, any unless
        given. `lanes` and `kinds` are their former names. `max_concurrent`: runs held at once. `stores_factory` opens
        the renewal thread's own stores; only stores of the program's own making need it.

        Raises: `Misuse` when an option is out of range.
        """
        if max_concurrent < 1:
            raise Misuse("max_concurrent must be at least 1")
        chosen_queues = either(queues, lanes, "queues")
        if chosen_queues is None:
            chosen_queues = (ids.DEFAULT_LANE,)
        self._stores = stores = with_codec(stores)
        self._max_concurrent = max_concurrent
        self._held = 0
        self._claiming = 0
        self._unanswered: dict[ClaimId, Instant] = {}
        """Claims that were given up without an answer, and when they were first sent."""
        self._grant_ids: dict[tuple[str, int], tuple[LeaseId, AttemptId, Instant]] = {}
        self.registration: Final = WorkerRegister(
            worker_id=WorkerId(worker_id),
            worker_instance=instance_name(worker_id, instance),
            namespace=Namespace(namespace),
            lanes=tuple(Lane(lane) for lane in names(chosen_queues, "queues")),
            kinds=tuple(Kind(kind) for kind in names(either(tasks, kinds, "tasks") or (), "tasks")),
            capabilities=tuple(sorted(set(names(capabilities, "capabilities")))),
        )
        self._instance = Instance(
            stores, self.registration, lease_ttl=lease_ttl, stores_factory=stores_factory
        )

    async def __aenter__(self) -> WorkerClient:
        self._instance.check_process()
        await self._instance.register(self.registration)
        self._instance.open().start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await clean_up(self._stop())

    async def _stop(self) -> None:
        if self._instance.keeper is not None:
            await self._instance.keeper.stop()
        await self._instance.leave()

    @property
    def held(self) -> int:
        """How many tasks it holds."""
        return self._held

    async def claim_next(self, *, wait_ms: int = 0) -> ClaimedTask | None:
        """Claim the best eligible task, waiting up to `wait_ms` for one; None when there is none.

        After a transport error the next call asks again with the same claim id and gets the lease granted then.
        Several calls may wait at once; each counts as a task that is held.

        Raises: `WorkerAtCapacity` when as many tasks are held as may be; nothing was asked for then. `Corrupt`,
        `PayloadTooLarge` or `ExecutionNotTerminal` when the input cannot be read: the lease runs out then.
        """
        with self._place() as keeper:
            claim_id, asked_at = ClaimId(ids.mint_uuid()), read_instant()
            if self._unanswered:
                claim_id, asked_at = self._unanswered.popitem()
            try:
                claimed = await self._stores.lease.claim(
                    self._instance.claim(wait_ms=wait_ms, claim_id=claim_id)
                )
                for surplus in claimed.leases[1:]:  # of a repeated claim
                    with suppress_refusal():
                        await self._stores.lease.release(release_of(surplus, DRAINING))
            except BaseException:
                self._unanswered[claim_id] = asked_at
                raise
        try:
            return await self._hold(claimed.leases[0], keeper, asked_at) if claimed.leases else None
        except LeaseExpired:
            return None

    async def claim_via_grant(
        self,
        queue: str | None = None,
        *,
        lane: str | None = None,
        grant_ttl_ms: int = limits.GRANT_TTL_DEFAULT_MS,
    ) -> ClaimedTask | None:
        """Ask for a grant in this queue, or in `default`, and use it; None when nothing there may run here.

        `lane` is the former name of `queue`. A grant goes by queue and capabilities alone, not by `tasks`.

        Raises: `WorkerAtCapacity` before anything is asked for.
        """
        registration = self.registration
        chosen = Lane(either(queue, lane) or ids.DEFAULT_LANE)
        with self._place():
            granted = await self._stores.lease.grant(
                LeaseGrant(
                    worker_id=registration.worker_id,
                    worker_instance=registration.worker_instance,
                    namespace=registration.namespace,
                    lanes=(chosen,),
                    capabilities=registration.capabilities,
                    grant_ttl_ms=grant_ttl_ms,
                )
            )
        return await self.claim_from_grant(granted) if isinstance(granted, LeaseGranted) else None

    async def claim_from_grant(
        self, grant: LeaseGranted, *, purpose: GrantPurpose | None = None
    ) -> ClaimedTask:
        """Use a grant that a scheduler issued to this worker, for whatever it was issued: claim, resume or reclaim.

        Calling it again with the same grant after a transport error gets the same lease.

        Raises: `WorkerAtCapacity` before the grant is touched, so that it stays good; `Misuse` when the run was
        taken over too often; what `lease.claim_granted` refuses with.
        """
        with self._place() as keeper:
            key = (grant.execution_id, grant.expires_at_ms)
            lease_id, attempt_id, asked_at = self._grant_ids.setdefault(
                key, (LeaseId(ids.mint_uuid()), AttemptId(ids.mint_uuid()), read_instant())
            )
            try:
                taken = await self._stores.lease.claim_granted(
                    LeaseClaimGranted(
                        execution_id=grant.execution_id,
                        worker_id=self.registration.worker_id,
                        worker_instance=self.registration.worker_instance,
                        purpose=purpose,
                        lease_ttl_ms=self._instance.lease_ttl_ms,
                        lease_id=lease_id,
                        attempt_id=attempt_id,
                    )
                )
            except FlowFabricError as error:
                if not is_unanswered(error):
                    del self._grant_ids[key]
                raise
        del self._grant_ids[key]
        if isinstance(taken, ReclaimCapExceeded):
            raise Misuse(
                f"the run was taken over {taken.reclaim_count} times and has failed",
                execution_id=taken.execution_id,
            )
        return await self._hold(taken.lease, keeper, asked_at)

    @contextmanager
    def _place(self) -> Generator[LeaseKeeper]:
        """Keep a place for the task that is being claimed."""
        keeper = self._instance.keeper
        if keeper is None:
            raise Misuse("enter the client first: async with WorkerClient(...) as worker:")
        taken = self._held + self._claiming
        if taken >= self._max_concurrent:
            metrics.worker_at_capacity()
            raise WorkerAtCapacity(
                f"{taken} of {self._max_concurrent} tasks are held or being claimed: end one first",
                held=self._held,
            )
        self._claiming += 1
        try:
            yield keeper
        finally:
            self._claiming -= 1

    async def _hold(self, lease: Lease, keeper: LeaseKeeper, asked_at: Instant) -> ClaimedTask:
        self._held += 1
        task = ClaimedTask(self._stores, lease, keeper, self._let_go, asked_at)
        try:
            return await prepare(task)
        except BaseException:
            task.abandon()
            raise

    def _let_go(self) -> None:
        self._held -= 1
