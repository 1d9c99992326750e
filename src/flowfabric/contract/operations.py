"""Every operation of the contract, by name, collected from the Store protocols."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from flowfabric.contract.attempt import AttemptStore
from flowfabric.contract.audit import AuditStore
from flowfabric.contract.budget import BudgetStore
from flowfabric.contract.change import ChangeStore
from flowfabric.contract.edge import EdgeStore
from flowfabric.contract.execution import ExecutionStore
from flowfabric.contract.flow import FlowStore
from flowfabric.contract.lane import LaneStore
from flowfabric.contract.lease import LeaseStore
from flowfabric.contract.manifest import Kind, Operation, Repeatable, Route, Scope, collect
from flowfabric.contract.notice import NoticeStore
from flowfabric.contract.quota import QuotaStore
from flowfabric.contract.schedule import ScheduleStore
from flowfabric.contract.signal import SignalStore
from flowfabric.contract.step import StepStore
from flowfabric.contract.stream import StreamStore
from flowfabric.contract.suspension import SuspensionStore
from flowfabric.contract.worker import WorkerStore

STORES: Final[Mapping[str, type]] = {
    "execution": ExecutionStore,
    "lease": LeaseStore,
    "attempt": AttemptStore,
    "stream": StreamStore,
    "worker": WorkerStore,
    "lane": LaneStore,
    "change": ChangeStore,
    "suspension": SuspensionStore,
    "signal": SignalStore,
    "step": StepStore,
    "flow": FlowStore,
    "edge": EdgeStore,
    "schedule": ScheduleStore,
    "quota": QuotaStore,
    "budget": BudgetStore,
    "audit": AuditStore,
    "notice": NoticeStore,
}
"""The Store protocol of each concept."""


OPERATIONS: Final[Mapping[str, Operation]] = {
    name: each for concept, store in STORES.items() for name, each in collect(concept, store).items()
}
"""Every operation by name, concept by concept in the order of declaration."""

__all__ = ["OPERATIONS", "STORES", "Kind", "Operation", "Repeatable", "Route", "Scope"]
