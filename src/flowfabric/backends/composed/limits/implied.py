"""The limits of a leased run: its own, and the implied ones of its task, its queue and its namespace.

Implied limits are in the book, and each process reads them again every second.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from flowfabric.backends.composed.limits.book import SharedBook
from flowfabric.backends.composed.limits.defaults import defaults_of
from flowfabric.contract import gates
from flowfabric.contract.errors import ExecutionNotFound, FlowFabricError, TaskNotFound
from flowfabric.contract.ids import Kind, Namespace
from flowfabric.contract.lease import Lease
from flowfabric.contract.limit import (
    INDEX_KEY,
    NAMESPACE_QUOTA,
    TASKS_KEY,
    Amounts,
    KindQuota,
    Need,
    TaskLimits,
    lane_quota_name,
    need_of,
    needs_of,
    standing_of,
    with_defaults,
)
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.contract.relations import MERGED_TAG, UNDOES_TAG
from flowfabric.contract.states import AttemptType
from flowfabric.contract.worker import TaskRead, WorkerStore
from flowfabric.deadlines import within
from flowfabric.rules.admission import Admit
from flowfabric.rules.limit_book import Index

EVERY_LANE: Final = ""
FRESH_FOR_S: Final = 1.0
"""How late a process may learn of an implied limit."""
READ_WITHIN_S: Final = 1.0
"""How long claims wait for the book; after that the known limits hold on."""
AWAY_S: Final = 5.0
"""How long a book that did not answer is left alone."""
_RESTARTS: Final = (AttemptType.RECLAIM, AttemptType.REPLAY)
TERMS_MAX: Final = 1_024
_OF_POLICY: Final = ("quota", "quota_ids", "budget_ids", "estimate")


class _Terms(NamedTuple):
    """The limits of runs with one lane, route and policy."""

    policy: ExecutionPolicy
    needs: tuple[Need, ...]
    gates: frozenset[str]
    quota: KindQuota | None
    estimate: Amounts


class _Defaults(NamedTuple):
    values: Mapping[str, str]
    fresh_until: float


_UNREAD: Final = _Defaults({}, -math.inf)


class ImpliedLimits:
    """The implied limits of one namespace; false if there are none."""

    def __init__(self, book: SharedBook) -> None:
        self._book: Final = book
        self._by_lane: dict[str, list[Need]] = {}
        self._lane_by_gate: dict[str, str] = {}
        self._tasks: dict[str, TaskLimits] = {}
        self._defaults: Final[dict[str, _Defaults]] = {}
        self._per: Final[dict[str, str]] = {}
        """The `per` arguments of the limits seen so far."""
        self._terms: Final[dict[tuple[str, str, bool], _Terms]] = {}
        self.fresh_until = 0.0
        """When they are read again, by the monotonic clock."""
        self._read_at = self._expired_at = -math.inf
        self._is_known = False

    def __bool__(self) -> bool:
        return bool(self._lane_by_gate) or bool(self._tasks)

    def expire(self) -> None:
        """Have them read again before the next claim, because a limit has changed."""
        self.fresh_until, self._read_at, self._expired_at = 0.0, -math.inf, time.monotonic()

    async def refresh(self) -> Iterable[str]:
        """Read them again, and return the gates of removed ones. While the book is away, the known ones hold on."""
        began = time.monotonic()
        # Other claims go on meanwhile, unless the known limits are older than that.
        self.fresh_until = min(began, self._read_at + FRESH_FOR_S) + FRESH_FOR_S
        index: Index = {}
        tasks: dict[str, TaskLimits] = {}
        try:
            with suppress(ExecutionNotFound):
                async with within(READ_WITHIN_S if self._is_known else None):
                    index, tasks = await self._book.decide(
                        lambda book: (book.index(), book.tasks()), (INDEX_KEY, TASKS_KEY), creates=False
                    )
        except (FlowFabricError, TimeoutError):
            if self._is_known:
                self.fresh_until = time.monotonic() + AWAY_S
                return ()
            self.fresh_until = 0.0
            raise
        self._is_known = True
        if began >= self._expired_at:
            self._read_at, self.fresh_until = began, began + FRESH_FOR_S
        before = self._lane_by_gate
        self._by_lane, self._lane_by_gate, self._tasks = {}, {}, tasks
        self._terms.clear()
        for concept, name in index.values():
            lane = EVERY_LANE if name == NAMESPACE_QUOTA else name.removeprefix(lane_quota_name(""))
            if lane != name:
                need = need_of(concept, name)
                self._by_lane.setdefault(lane, []).append(need)
                self._lane_by_gate[need.gate] = lane
        return before.keys() - self._lane_by_gate.keys()

    def note_per(self, per: Mapping[str, str]) -> None:
        """Note the `per` arguments of limits, so that later runs load the standings of their values ahead."""
        if not per.items() <= self._per.items():
            self._per.update(per)
            self._terms.clear()

    # The limits of a run ------------------------------------------------------------------------------------------

    def run_of(self, lease: Lease, worker: str) -> Admit | None:
        """Return a lease as the book admits it; None if it has no limits."""
        key = lease.lane, lease.route, UNDOES_TAG in lease.tags
        terms, payload = self._terms.get(key), lease.input
        if terms is None or terms.policy != lease.policy:
            payload = self.input_of(lease.kind, payload)
            terms = self._terms_of(lease, payload)
            # With `per`, the standings depend on the input.
            if len(self._terms) < TERMS_MAX and all(need.standing == need.limit for need in terms.needs):
                self._terms[key] = terms
        elif terms.needs:
            payload = self.input_of(lease.kind, payload)
        if not terms.needs:
            return None
        return Admit(
            execution_id=lease.execution_id,
            lease_epoch=lease.lease_epoch,
            kind=lease.kind,
            creator=lease.creator,
            worker_instance=worker,
            expires_at_ms=lease.lease_expires_at_ms,
            needs=terms.needs,
            gates=terms.gates,
            payload=payload,
            priority=lease.priority,
            is_new=lease.attempt_index == 0 and not lease.resumed,
            attempt_index=lease.attempt_index,
            is_resumed=lease.resumed,
            is_restarted=lease.attempt_type in _RESTARTS and not lease.resumed,
            quota=terms.quota,
            estimate=terms.estimate,
        )

    def needs_reading(self, lease: Lease) -> bool:
        """Say whether a limit may count a run by an argument that its lease lacks: a default, or another's result."""
        run = self.run_of(lease, "") if MERGED_TAG in lease.tags or self._lacks_defaults(lease.kind) else None
        if run is None:
            return False
        return bool(run.quota and run.quota.per) or any(need.limit.startswith("b") for need in run.needs)

    def _lacks_defaults(self, kind: Kind) -> bool:
        return kind not in self._tasks and time.monotonic() >= self._defaults.get(kind, _UNREAD).fresh_until

    async def read_defaults(self, workers: WorkerStore, namespace: Namespace, kind: Kind) -> None:
        """Read the default arguments of a task without limits of its own; the book has those of the others."""
        if not self._lacks_defaults(kind):
            return
        known, fresh_for_s = self._defaults.get(kind), FRESH_FOR_S
        try:
            async with within(READ_WITHIN_S if known else None):
                task = await workers.read_task(TaskRead(namespace=namespace, kind=kind))
            values = defaults_of(task.input_schema)
        except TaskNotFound:
            values = {}
        except (FlowFabricError, TimeoutError):  # on a cluster, tasks may be on another server than the book
            if known is None:
                raise
            values, fresh_for_s = known.values, AWAY_S
        self._defaults[kind] = _Defaults(values, time.monotonic() + fresh_for_s)

    def _terms_of(self, lease: Lease, payload: Payload) -> _Terms:
        policy = self.policy_of(lease.kind, lease.policy, lease.tags)
        is_limited = gates.is_limited(lease.route) or policy is not lease.policy
        needs = self.added_to(needs_of(lease.kind, policy, payload) if is_limited else (), lease.lane)
        needs = tuple(
            replace(need, standing=standing_of(need.limit, payload, per))
            if (per := self._per.get(need.limit))
            else need
            for need in needs
        )
        own_gates = frozenset((*gates.gates_of(lease.route), *(need.gate for need in self._of(lease.lane))))
        return _Terms(lease.policy, needs, own_gates, policy.quota, policy.estimate or {})

    def policy_of(self, kind: str, policy: ExecutionPolicy, tags: Mapping[str, str]) -> ExecutionPolicy:
        """Add a task's limits to a run that was submitted before a worker published them; not to an undo."""
        own = self._tasks.get(kind)
        if own is None or UNDOES_TAG in tags:
            return policy
        missing = {
            field: value
            for field in _OF_POLICY
            if getattr(policy, field) is None and (value := getattr(own, field)) is not None
        }
        return replace(policy, **missing) if missing else policy

    def input_of(self, kind: str, payload: Payload) -> Payload:
        """Add the task's default arguments to an input."""
        own = self._tasks.get(kind)
        return with_defaults(payload, own.defaults if own else self._defaults.get(kind, _UNREAD).values)

    def added_to(self, needs: tuple[Need, ...], lane: str) -> tuple[Need, ...]:
        """Add the limits of a lane and of the namespace."""
        return (*needs, *(each for each in self._of(lane) if each not in needs))

    def _of(self, lane: str) -> list[Need]:
        return [*self._by_lane.get(lane, ()), *self._by_lane.get(EVERY_LANE, ())]

    def concerns(self, lane: str | None, route: str | None) -> bool:
        """Say whether a run may have implied limits, as far as its lane and route are known."""
        if lane is None or route is None:
            return bool(self)
        return route.partition("|")[0] in self._tasks or bool(self._of(lane))

    def lane_of(self, gate: str) -> str | None:
        """Return the lane that a gate closes; None for the gate of a limit that runs name."""
        return self._lane_by_gate.get(gate)

    def lanes_of(self, closed: Iterable[str]) -> Collection[str]:
        """Return the lanes that these gates close."""
        return {self._lane_by_gate[gate] for gate in closed if gate in self._lane_by_gate}
