"""The worker registry in Postgres: one row per instance.

Leases are found through the holders in `ff.agenda`. A worker that dies loses its registration first and its leases
then, in bounded steps.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from flowfabric.backends.leasing import ExpireHeld
from flowfabric.backends.postgres.catalog import Catalog
from flowfabric.backends.postgres.record import execution_id_of
from flowfabric.backends.postgres.store import Store
from flowfabric.backends.reading.worker import details_of, worker_of
from flowfabric.contract import limits
from flowfabric.contract.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from flowfabric.contract.execution import Loaded
from flowfabric.contract.projections import WORKERS_ASKED, asks_all
from flowfabric.contract.worker import (
    TaskInfo,
    TaskRead,
    WorkerExpire,
    WorkerExpired,
    WorkerHeartbeat,
    WorkerList,
    WorkerMarkDead,
    WorkerMarkedDead,
    WorkerRecord,
    WorkerRefreshed,
    WorkerRegister,
    WorkerRegistered,
    task_info,
)

_DEAD_BATCH: Final = 256
_FIELDS: Final = (
    "worker_id",
    "liveness_ttl_ms",
    "registered_at_ms",
    "last_heartbeat_at_ms",
    "expires_at_ms",
    "lapsed_at_ms",
)
_LIVE_MAX: Final = 10 * limits.PAGE_MAX


class PostgresWorkers:
    """Operations on the worker registry."""

    def __init__(self, store: Store, catalog: Catalog, expire_held: ExpireHeld) -> None:
        self._calls = store.calls
        self._catalog = catalog
        self._expire_held = expire_held
        self._sql = store.sql("sql/queries/worker.sql")

    async def register(self, command: WorkerRegister) -> WorkerRegistered:
        """Register an instance, and publish the defaults of its kinds."""
        command.check()
        status, expires_at_ms = await self._calls.call(
            "worker_register",
            command.namespace,
            command.worker_instance,
            command.worker_id,
            command.liveness_ttl_ms,
            details_of(command),
            [defaults.kind for defaults in command.published],
            [msgspec.json.encode(defaults) for defaults in command.published],
        )
        if command.published:
            self._catalog.invalidate()
        return WorkerRegistered(
            status="refreshed" if status == "refreshed" else "registered", next_expiry_at_ms=expires_at_ms
        )

    async def heartbeat(self, command: WorkerHeartbeat) -> WorkerRefreshed:
        """Say that an instance is alive."""
        command.check()
        (expires_at_ms,) = await self._calls.call(
            "worker_heartbeat", command.namespace, command.worker_instance
        )
        return WorkerRefreshed(next_expiry_at_ms=expires_at_ms)

    async def expire(self, command: WorkerExpire) -> WorkerExpired:
        """Mark an overdue registration as lapsed, or forget one that lapsed long ago."""
        command.check()
        (status,) = await self._calls.call("worker_expire", command.namespace, command.worker_instance)
        return msgspec.convert({"status": status}, WorkerExpired)

    async def mark_dead(self, command: WorkerMarkDead) -> WorkerMarkedDead:
        """Remove an instance and expire its leases at once."""
        command.check()
        (known,) = await self._calls.call("worker_remove", command.namespace, command.worker_instance)
        try:
            expired = await self._expire_leases(command) if command.ends_leases else 0
        except (Unavailable, ResourceExhausted) as error:
            raise OutcomeUnknown(
                f"the worker has left the registry, but some of its leases may still live: {error.message}; "
                "repeating it is safe"
            ) from error
        return WorkerMarkedDead(status="marked" if known else "not_registered", leases_expired=expired)

    async def read_task(self, command: TaskRead) -> TaskInfo:
        """Read a published task."""
        command.check()
        return task_info(await self._catalog.read_task(command.namespace, command.kind))

    async def _expire_leases(self, command: WorkerMarkDead) -> int:
        """Expire the instance's leases, a bounded part at a time."""
        holder, after, expired = f"{command.namespace} {command.worker_instance}", 0, 0
        while True:
            held = await self._calls.rows(self._sql["held"], holder, after, _DEAD_BATCH)
            found = [execution_id_of(row["partition"], row["id"]) for row in held]
            expired += await self._expire_held(command, found)
            if len(held) < _DEAD_BATCH:
                return expired
            after = held[-1]["seq"]

    # For other concepts -------------------------------------------------------------------------------------------

    async def load_page(
        self, command: WorkerList, after: str, count: int
    ) -> tuple[list[tuple[WorkerRecord, int]], int]:
        """Load instances after a name, at most so many, with how many leases each holds; and the time."""
        found = await self._calls.rows(self._sql["page"], command.namespace, after, count)
        return [(_record(row), row["leases"]) for row in found], found[0]["now_ms"] if found else 0

    async def live(self, loaded: Loaded, now_ms: int) -> tuple[list[WorkerRecord], bool]:
        """Read live instances, enough to tell why an execution waits; say whether these are all."""
        found: list[WorkerRecord] = []
        for most in (WORKERS_ASKED, _LIVE_MAX):
            rows = await self._calls.rows(self._sql["live"], loaded.definition.namespace, now_ms, most)
            found = [_record(row) for row in rows]
            if len(found) < most or not asks_all(loaded, found):
                return found, len(found) < most
        return found, False


def _record(row: Any) -> WorkerRecord:
    return worker_of(
        row["namespace"], row["instance"], row["details"], **{name: row[name] for name in _FIELDS}
    )
