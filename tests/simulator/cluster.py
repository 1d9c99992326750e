"""The servers and workers of a simulation. Each one that ends is replaced, as by a service manager."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from flowfabric import backends
from flowfabric.contract.backend import ACCEPTED
from flowfabric.engine.supervisor import Engine
from flowfabric.server.app import Application
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from flowfabric.worker.link import Source
from tests.simulator import lateness, tasks
from tests.simulator.loop import Loop, Process
from tests.simulator.machine import Machine
from tests.simulator.network import Network, Stores
from tests.simulator.store import Store

WORKERS = 3
"""Workers of the default namespace; each other namespace has one."""
RESTART_S = 0.5


class Cluster:
    """With a `url`, servers open that store, and `store` is not used."""

    def __init__(self, seed: str, url: str | None, namespaces: Sequence[str], servers: int) -> None:
        self.url = url
        self.store = Store(seed)
        self.network = Network(seed)
        self.namespaces = namespaces
        self._server_count = servers
        self.servers: dict[int, Process] = {}
        self.workers: dict[int, Machine] = {}
        self.version = 1
        """Of the code that new workers have."""
        self.server_restart_s = RESTART_S
        self.replaces_workers = True
        self.backend: Any = None
        """For the checks: no fault reaches it."""
        self._numbers = itertools.count(1)

    async def start(self) -> None:
        self.backend = await backends.connect(self.url) if self.url else self.store.open(has_faults=False)
        self.network.capabilities = replace(await self.backend.capabilities(), accepts=tuple(ACCEPTED))
        await asyncio.gather(*map(self._start_server, range(self._server_count)))
        for slot, namespace in enumerate([*self.namespaces, *["default"] * (WORKERS - 1)]):
            self._start_worker(slot, namespace)

    def _start_server(self, slot: int) -> asyncio.Task[None]:
        process = self.servers[slot] = Process(f"server{slot}.{next(self._numbers)}")

        async def serve() -> None:
            backend = await backends.connect(self.url) if self.url else self.store.open()
            if not self.url:
                lateness.watch_timers(backend, self.store)
            await Engine(backend, after_outage=True).start()
            self.network.servers[process] = Application(backend, ServerSettings())

        process.on_death += [
            lambda: self.network.disconnect(process),
            lambda: Loop.current.after(self.server_restart_s, self._start_server, slot),
        ]
        return process.start(serve())

    def _start_worker(self, slot: int, namespace: str) -> None:
        if not self.replaces_workers:
            return
        machine = self.workers[slot] = Machine(f"worker{slot}.{next(self._numbers)}", tasks.app(self.version))

        async def connect() -> Stores:
            return Stores(self.network)

        async def work() -> None:
            machine.worker = Worker(
                await connect(),
                machine.app,
                worker_id=f"worker{slot}",
                instance=machine.name,
                namespace=namespace,
                concurrency=6,
                stores_factory=connect,
                source=Source(),
                lease_ttl=10,
                liveness_ttl=20,
                drain_timeout=5,
            )
            await machine.worker.run()
            machine.die()

        machine.on_death += [
            lambda: self.network.disconnect(machine),
            lambda: Loop.current.after(RESTART_S, self._start_worker, slot, namespace),
        ]
        machine.start(work())
