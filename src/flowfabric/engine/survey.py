"""Reading what a store holds for whoever scrapes this process's metrics.

It is read when somebody asks, at most every few seconds, and less often where that takes long. What must stay true: a
scrape is answered in time, also while the store is slow or away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import Final

from flowfabric.contract import ids
from flowfabric.contract.backend import Stores
from flowfabric.contract.errors import Unavailable, own_copy
from flowfabric.contract.execution import ExecutionCount, ExecutionList
from flowfabric.contract.ids import Namespace
from flowfabric.contract.states import PublicState
from flowfabric.contract.worker import WorkerInfo, WorkerList
from flowfabric.deadlines import within
from flowfabric.telemetry import log, metrics
from flowfabric.telemetry.store_gauges import Executions, StoreGauges, Workers

_LOG: Final = log.get_logger("flowfabric.engine")

EVERY_S: Final = 5.0
PART_OF_TIME: Final = 10
"""Reading takes at most this part of the time."""
PATIENCE_S: Final = 2.0
"""How long a scrape waits for what is being read, before it is answered with what was read last."""
PING_S: Final = 1.5
READ_S: Final = 10.0
NAMESPACES_MAX: Final = 100
RUNS_SAMPLED: Final = 20
WORKER_PAGES_MAX: Final = 10


class Survey:
    """The contents of one store, for metrics. Belongs to one event loop."""

    def __init__(self, stores: Stores, only: Sequence[str] = ()) -> None:
        """only: namespaces; then nothing is told of others, nor of this process."""
        self._stores = stores
        self._gauges = StoreGauges()
        self._only = tuple(map(Namespace, only))
        self._namespaces: set[Namespace] = set(self._only) or {ids.DEFAULT_NAMESPACE}
        self._reading: asyncio.Task[None] | None = None
        self._again_at = 0.0
        self._ask_at = 0.0
        self._refusal: Unavailable | None = None

    def note(self, namespace: Namespace) -> None:
        """Look at the workers of this namespace too: a store does not list its namespaces."""
        if len(self._namespaces) < NAMESPACES_MAX:
            self._namespaces.add(namespace)

    async def scrape(self) -> bytes:
        """Return all metrics in the Prometheus text format, with what the store holds as read lately."""
        loop = asyncio.get_running_loop()
        if self._reading is None and loop.time() >= self._again_at:
            self._reading = loop.create_task(self._read(), name="flowfabric-survey")
        if self._reading is not None:
            await asyncio.wait((self._reading,), timeout=PATIENCE_S)
        return self.render()

    def render(self) -> bytes:
        """Return all metrics as they are known."""
        return (b"" if self._only else metrics.render()) + self._gauges.render()

    async def check_writable(self) -> None:
        """Raise `Unavailable` when the store refuses changes. It is asked at most every few seconds."""
        now = asyncio.get_running_loop().time()
        if now >= self._ask_at:
            self._ask_at = now + EVERY_S
            try:
                async with within(PING_S):
                    await self._stores.check_writable()
                self._refusal = None
            except TimeoutError:
                self._refusal = Unavailable("the store does not say whether it takes changes")
            except Unavailable as error:
                self._refusal = error
        if self._refusal is not None:
            raise own_copy(self._refusal)

    async def _is_writable(self) -> bool:
        try:
            await self.check_writable()
        except Unavailable:
            return False
        return True

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        is_up = is_writable = False
        try:
            async with within(PING_S):
                await self._stores.ping()
            is_up = True
            is_writable = await self._is_writable()
            async with within(READ_S):
                now_s = await self._stores.now_ms() / 1_000
                executions = self._gauges.bound_waits(await self._count(), now_s)
                workers = [await self._workers(namespace) for namespace in sorted(self._namespaces)]
                if not self._only and not any(each.by_state["alive"] for each in workers):
                    await self._find_namespaces({each.state for each in executions})
            for each in executions:
                if each.state == PublicState.ACTIVE.value:
                    metrics.expect_attempts(each.lane)
            self._gauges.replace(is_up=True, is_writable=is_writable, executions=executions, workers=workers)
        except Exception as error:  # whatever a store raises, the other metrics are still worth having
            self._gauges.replace(is_up=is_up, is_writable=is_writable)
            _LOG.debug("store_not_surveyed", error=str(error) or type(error).__name__)
        finally:
            self._again_at = loop.time() + max(EVERY_S, PART_OF_TIME * (loop.time() - begun))
            self._reading = None

    async def _find_namespaces(self, states: Collection[str]) -> None:
        """Note the namespaces of some live runs for the next reading: their workers may open the store themselves."""
        for state in (PublicState.ACTIVE, PublicState.WAITING):
            if state in states:
                page = await self._stores.execution.list(ExecutionList(state=state, limit=RUNS_SAMPLED))
                for run in page.executions:
                    self.note(run.namespace)

    async def _count(self) -> list[Executions]:
        commands = [ExecutionCount(namespace=namespace) for namespace in self._only] or [ExecutionCount()]
        counted = [await self._stores.execution.count(command) for command in commands]
        return [
            Executions(
                found.public_state.value, found.lane, found.kind, found.count, found.oldest_at_ms / 1_000
            )
            for counts in counted
            for found in counts.counts
        ]

    async def _workers(self, namespace: Namespace) -> Workers:
        by_state = {"alive": 0, "draining": 0, "lapsed": 0}
        slots = leases = stuck = 0
        command = WorkerList(namespace=namespace)
        for _ in range(WORKER_PAGES_MAX):
            page = await self._stores.worker.list(command)
            for worker in page.workers:
                state = _state_of(worker)
                by_state[state] += 1
                if state != "lapsed":
                    slots += worker.slots
                    leases += worker.leases
                    stuck += worker.stuck
            if page.next_cursor is None:
                break
            command = WorkerList(namespace=namespace, cursor=page.next_cursor)
        return Workers(namespace, by_state, slots, leases, stuck)


def _state_of(worker: WorkerInfo) -> str:
    if not worker.alive:
        return "lapsed"
    return "draining" if worker.draining else "alive"
