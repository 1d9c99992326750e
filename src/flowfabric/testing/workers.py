"""The workers of a test: one for the app, and one more for each route that it does not serve."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from flowfabric.contract import ids, limits
from flowfabric.contract.backend import Backend
from flowfabric.contract.change import ChangeName, ChangeRead
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.contract.worker import WorkerListen
from flowfabric.testing.stand_ins import StandIns
from flowfabric.worker import App, Worker
from flowfabric.worker.heartbeat import LeaseKeeper
from flowfabric.worker.leases import KILLED
from flowfabric.worker.task import AnyTask

CONCURRENCY: Final = 1_000

Route = tuple[str, str, str]
"""The namespace, queue and task of a run."""


class Workers:
    """They have all capabilities that the app requires, and claim only when `claim` is called."""

    def __init__(self, backend: Backend, app: App, stand_ins: StandIns) -> None:
        """Start none yet."""
        self._backend: Final = backend
        self._app: Final = app
        self._stand_ins: Final = stand_ins
        self._started: Final[dict[Worker, LeaseKeeper]] = {}
        self._are_killed = False
        self._routes: Final[dict[Route, None]] = {}
        """The routes of all runs so far, oldest first."""
        self._cursor: str | None = None
        self._turn: Final = asyncio.Lock()
        """An async test may make calls side by side."""

    @property
    def are_busy(self) -> bool:
        """Whether a task is running."""
        return any(worker.running for worker in self._started)

    async def start(self) -> None:
        """Have a live worker of the app. It publishes the defaults of its tasks, such as retries."""
        async with self._turn:
            await self._start()

    async def _start(self) -> None:
        if self._are_killed:
            await self.stop()
        if self._cursor is None:
            await self._read_routes()
        if not self._started:
            await self._add(self._app, ids.DEFAULT_NAMESPACE, ())

    async def claim(self) -> bool:
        """Begin the runs that can be claimed now, stop the lost ones, and say whether there were any."""
        async with self._turn:
            await self._start()
            if any([await self._has_lost_runs(worker) for worker in self._started if worker.running]):
                await self.renew()
                return True
            await self._read_routes()
            for route in self._routes:
                await self._serve(*route)
            return any([await worker.claim_now() for worker in self._started])

    async def renew(self) -> None:
        """Renew all leases."""
        for keeper in tuple(self._started.values()):
            await keeper.outlast()

    def kill(self) -> None:
        """End all tasks as the death of their process would. New workers take over at the next claim."""
        self._are_killed = True
        for worker in self._started:
            worker.die(KILLED)

    async def stop(self) -> None:
        """Stop all without waiting for their tasks."""
        self._are_killed = False
        while self._started:
            await self._started.popitem()[0].stop(drain_timeout=0)
        await self._stand_ins.close_resources()

    async def _has_lost_runs(self, worker: Worker) -> bool:
        own = worker.registration
        command = WorkerListen(worker_instance=own.worker_instance, namespace=own.namespace, wait_ms=0)
        return bool((await self._backend.worker.listen(command)).lost)

    async def _read_routes(self) -> None:
        while True:
            command = ChangeRead(after=self._cursor, names=(ChangeName.CREATED,), limit=limits.PAGE_MAX)
            page = await self._backend.change.read(command)
            for run in (change.execution for change in page.changes):
                if run is not None and run.lane != FLOW_LANE:
                    self._routes[run.namespace, run.lane, run.kind] = None
            if self._cursor in (None, page.next_cursor):
                self._cursor = page.next_cursor
                return
            self._cursor = page.next_cursor

    async def _serve(self, namespace: str, queue: str, kind: str) -> None:
        """Have a worker for a route, if the app or the test has its task."""
        for known in (worker.registration for worker in self._started):
            if known.namespace == namespace and queue in known.lanes and kind in known.kinds:
                return
        if self._app.find(kind) is not None:
            await self._add(self._app, namespace, [queue])
        elif (foreign := self._stand_ins.foreign_task(kind)) is not None:
            await self._add([foreign], namespace, [queue])

    async def _add(self, tasks: Iterable[AnyTask], namespace: str, queues: Iterable[str]) -> None:
        watched = [self._stand_ins.watch(task) for task in tasks]
        worker = Worker(
            self._backend,
            watched,
            worker_id=self._app.name,
            namespace=namespace,
            queues=queues,
            capabilities=[each for task in watched for each in _required_by(task)],
            concurrency=CONCURRENCY,
        )
        self._started[worker] = await worker.start_by_hand()


def _required_by(task: AnyTask) -> tuple[str, ...]:
    routing = task.defaults.policy.routing_requirements if task.defaults.policy else None
    return routing.required_capabilities if routing else ()
