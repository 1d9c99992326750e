"""The interface of a backend: the stores of all concepts, its capabilities, and the engine's seam to it.

`Stores` is what everybody above a backend uses, and what the HTTP client has too. `Backend` adds what only an embedded
store has: the due-time index for timers, health, maintenance.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final, Protocol

import msgspec

from flowfabric.contract.attempt import AttemptStore
from flowfabric.contract.audit import AuditEntry, AuditStore
from flowfabric.contract.budget import BudgetSpend, BudgetStore
from flowfabric.contract.change import ChangeStore
from flowfabric.contract.edge import EdgeStore
from flowfabric.contract.execution import (
    ExecutionCreate,
    ExecutionFail,
    ExecutionReadContext,
    ExecutionReadResult,
    ExecutionStore,
)
from flowfabric.contract.flow import FlowCall, FlowCreate, FlowStore
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.ids import DEFAULT_NAMESPACE, ExecutionId, Namespace, PartitionCounts, WorkerInstance
from flowfabric.contract.lane import LaneStore
from flowfabric.contract.lease import LeaseExpire, LeaseStore
from flowfabric.contract.notice import NoticeStore
from flowfabric.contract.payloads import Fence
from flowfabric.contract.quota import QuotaStore
from flowfabric.contract.schedule import SchedulePublish, ScheduleSet, ScheduleStore, ScheduleTrigger
from flowfabric.contract.signal import SignalList, SignalStore
from flowfabric.contract.states import Durability
from flowfabric.contract.step import StepDone, StepsRestart, StepsStore, StepStore
from flowfabric.contract.stream import StreamStore
from flowfabric.contract.suspension import Suspend, SuspensionStore, WaitpointCreate
from flowfabric.contract.worker import WorkerList, WorkerRegister, WorkerStore


class Capabilities(msgspec.Struct, frozen=True, kw_only=True):
    """Properties of a store. Every operation works on every store, so none is listed here."""

    family: str
    """`sqlite`, `valkey` or `postgres`."""
    version: str
    """Of the store itself."""
    flowfabric: str
    """Version of FlowFabric in front of it."""
    durability: Durability
    several_nodes: bool
    push: bool
    partitions: PartitionCounts
    in_a_row: int = 1
    """How many runs that are created one after the other are best placed in one partition."""
    accepts: tuple[str, ...] = ()
    """Fields of commands that it takes and an earlier version would refuse, as `Command.field`."""
    now_ms: int | None = None
    """The store's time when a server was asked; that of the server may be another."""
    namespace: Namespace = DEFAULT_NAMESPACE
    """The namespace of requests that name none: that of a bound token."""

    def resolve(self, namespace: Namespace) -> Namespace:
        """Return the namespace that a request with this one reaches."""
        return self.namespace if namespace == DEFAULT_NAMESPACE else namespace


DISPENSABLE: Final[Mapping[type[msgspec.Struct], tuple[str, ...]]] = {
    BudgetSpend: ("is_late",),
    ExecutionCreate: ("fairness_key", "weight"),
    ExecutionFail: ("runs_on", "traceback"),
    ExecutionReadContext: ("in_parts",),
    ExecutionReadResult: ("in_parts",),
    Fence: ("after", "write"),
    FlowCall: ("former_digests", "traceparent", "undone_at_ms"),
    FlowCreate: ("creator",),
    FlowMember: ("fairness_key", "weight"),
    LeaseExpire: ("due_at_ms",),
    SchedulePublish: ("actor", "renamed"),
    ScheduleSet: ("actor", "fairness_key", "weight"),
    ScheduleTrigger: ("actor",),
    SignalList: ("without_payloads",),
    StepDone: ("counted",),
    StepsRestart: ("is_last",),
    StepsStore: ("after", "is_last"),
    Suspend: ("calls",),
    WaitpointCreate: ("created_at_ms", "submitters"),
    WorkerList: ("without_leases",),
    WorkerRegister: ("tasks",),
}
"""Fields that earlier versions refuse and can do without: sent only to servers that accept them."""
ACCEPTED: Final = tuple(f"{kind.__name__}.{name}" for kind, names in DISPENSABLE.items() for name in names)


class Stores(Protocol):
    """The stores of all concepts."""

    @property
    def execution(self) -> ExecutionStore: ...

    @property
    def lease(self) -> LeaseStore: ...

    @property
    def attempt(self) -> AttemptStore: ...

    @property
    def stream(self) -> StreamStore: ...

    @property
    def worker(self) -> WorkerStore: ...

    @property
    def lane(self) -> LaneStore: ...

    @property
    def change(self) -> ChangeStore: ...

    @property
    def suspension(self) -> SuspensionStore: ...

    @property
    def signal(self) -> SignalStore: ...

    @property
    def step(self) -> StepStore: ...

    @property
    def flow(self) -> FlowStore: ...

    @property
    def edge(self) -> EdgeStore: ...

    @property
    def schedule(self) -> ScheduleStore: ...

    @property
    def quota(self) -> QuotaStore: ...

    @property
    def budget(self) -> BudgetStore: ...

    @property
    def audit(self) -> AuditStore: ...

    @property
    def notice(self) -> NoticeStore: ...

    async def capabilities(self) -> Capabilities:
        """Say what the store physically is."""
        ...

    async def now_ms(self) -> int:
        """The store's clock."""
        ...

    async def ping(self) -> None:
        """Reach the store, or raise `Unavailable`."""
        ...

    async def check_writable(self) -> None:
        """Raise `Unavailable` with the reason when the store refuses changes, as on a full disk."""
        ...

    async def close(self) -> None:
        """Let go of every resource. Waiting calls end with `Unavailable`."""
        ...


class DueKind(StrEnum):
    """Kinds of timers; each is handled by one operation."""

    LEASE_EXPIRY = "lease_expiry"
    DELAYED = "delayed"
    ATTEMPT_TIMEOUT = "attempt_timeout"
    EXECUTION_DEADLINE = "execution_deadline"
    RETENTION = "retention"
    GRANT_EXPIRY = "grant_expiry"
    SETTLE = "settle"
    WORKER_LIVENESS = "worker_liveness"


class Due(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that is due."""

    kind: DueKind
    due_at_ms: int
    execution_id: ExecutionId | None = None
    namespace: Namespace | None = None
    worker_instance: WorkerInstance | None = None


class DueBatch(msgspec.Struct, frozen=True, kw_only=True):
    """Timers that are due, earliest first, and the time of the next one."""

    now_ms: int
    due: tuple[Due, ...]
    next_due_at_ms: int | None
    is_partial: bool = False
    """Part of the store did not answer."""


class TimerStore(Protocol):
    """The engine's view of the due-time index."""

    async def read_due(self, limit: int) -> DueBatch:
        """Read what is due on the store's clock, at most `limit` entries."""
        ...

    async def wait_change(self, until_ms: int | None, timeout_s: float) -> None:
        """Wait until the store's clock reaches `until_ms`, something is due earlier than that, or the timeout."""
        ...

    async def probe(self) -> None:
        """Make a write that changes nothing: it waits or fails as the renewal of a lease would."""
        ...

    async def sweep(self) -> int:
        """Do bounded housekeeping (forgotten keys, free space); return how many entries were cleaned."""
        ...


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One disagreement that fsck found."""

    invariant: str
    """Number and name in docs/reference/invariants.md."""
    subject: str
    message: str
    repaired: bool = False


class FsckReport(msgspec.Struct, frozen=True, kw_only=True):
    """The findings of fsck, and how much it checked."""

    executions: int
    attempts: int
    frames: int
    findings: tuple[Finding, ...]


class BackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """The copy that was made."""

    path: str
    bytes: int
    elapsed_ms: int


class CopyReport(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of copying one store into another."""

    runs: int
    """How many there are."""
    written: int
    """How many of them differed, and were written."""
    changed: int
    """How many had changed when everything was compared at the end; 0: the copy is whole."""
    keys_lost: int = 0
    """Idempotency keys of deleted runs that stay behind: Valkey stores have hashes of them, which others cannot use."""


class Maintenance(Protocol):
    """Maintenance of a store."""

    async def fsck(
        self, *, repair: bool = False, progress: Callable[[int, int], None] | None = None
    ) -> FsckReport:
        """Check every stored invariant; with `repair`, rebuild index entries that disagree with their record.

        `progress` is called with (runs checked, runs in all).
        """
        ...

    async def backup(
        self, destination: Path, *, progress: Callable[[int, int], None] | None = None
    ) -> BackupReport:
        """Copy the store to a new file while it is in use; the copy is a consistent state."""
        ...


class Backend(Stores, Protocol):
    """An embedded store."""

    async def write_audit(self, entries: Sequence[AuditEntry], keep_ms: int) -> None:
        """Append to the audit log, whose entries are kept for so long."""
        ...

    @property
    def timers(self) -> TimerStore:
        """The engine's view of the due-time index."""
        ...

    @property
    def maintenance(self) -> Maintenance:
        """Maintenance of a store."""
        ...

    @property
    def url(self) -> str:
        """The URL it was opened with, without credentials."""
        ...

    async def another(self) -> Stores:
        """Return the store for calls from the running event loop; the caller closes it, unless it is this very object.

        A store that takes calls from any event loop is its own; one whose connections belong to a loop is opened again.
        """
        ...
