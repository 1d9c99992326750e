"""The servers and workers of a simulation. Each one that ends is replaced, as by a service manager."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from flowfabric import backends
from flowfabric.contract.backend import ACCEPTED
from flowfabric.contract.errors import Misuse, Unavailable
from flowfabric.engine import timers
from flowfabric.engine.supervisor import Engine
from flowfabric.server.app import Application
from flowfabric.server.settings import ServerSettings
from flowfabric.worker import Worker
from flowfabric.worker.link import Source
from tests.simulator import lateness, tasks
from tests.simulator.embedded import Embedded
from tests.simulator.history import History
from tests.simulator.loop import Loop, Process, pause
from tests.simulator.machine import Machine
from tests.simulator.network import Network, Stores
from tests.simulator.payloads import Payloads
from tests.simulator.store import RETENTION_MS, Store

WORKERS = 3
"""Workers of the default namespace; each other namespace has one."""
CONCURRENCY = 6
LEASE_TTL_S = 10
RESTART_S = 0.5


class Cluster:
    """With a `url`, servers open that store, and `store` is not used."""

    def __init__(self, seed: str, url: str | None, namespaces: Sequence[str], setup: dict[str, Any]) -> None:
        self.url = url
        self.store = Store(
            seed, is_shared="shared" in setup, retention_ms=setup.get("retention_ms", RETENTION_MS)
        )
        self.network = Network(seed)
        self.payloads = Payloads(setup)
        self.namespaces = namespaces
        self.setup = setup
        """The settings that differ from the usual; `scenarios.draw` has all."""
        self.servers: dict[int, Process] = {}
        self.workers: dict[int, Machine] = {}
        self.embedded_claims: dict[Any, None] = {}
        self.version = 1
        """Of the code that new workers have."""
        self.server_restart_s = RESTART_S
        self.replaces_workers = True
        self.backend: Any = None
        """For the checks: no fault reaches it."""
        self.store_fault = asyncio.Lock()
        """Held by faults of the store that cannot overlap."""
        self.timer_lag_s = 0.0
        """How late a due timer is served at most."""
        self._numbers = itertools.count(1)
        timers._serve = partial(self._serve_late, timers._serve, random.Random(f"{seed}/timers"))

    async def _serve_late(self, serve: Any, chance: random.Random, *args: Any) -> bool:
        if self.timer_lag_s:
            await pause(self.timer_lag_s * chance.random())
        History.current.reach("timer")
        return await serve(*args)

    async def start(self) -> None:
        self.backend = await backends.connect(self.url) if self.url else self.store.open(has_faults=False)
        self.network.capabilities = replace(await self.backend.capabilities(), accepts=tuple(ACCEPTED))
        await asyncio.gather(*map(self._start_server, range(self.setup.get("servers", 2))))
        for slot, namespace in enumerate([*self.namespaces, *["default"] * (WORKERS - 1)]):
            self._start_worker(slot, namespace)

    async def _open_store(self) -> Any:
        while self.url:
            with suppress(Unavailable, Misuse):  # during a failover, or while it is read-only
                return await backends.connect(self.url, retention_ms=self.setup.get("retention_ms"))
            await pause(RESTART_S)
        backend = self.store.open()
        lateness.watch_timers(backend, self.store)
        return backend

    def _start_server(self, slot: int) -> asyncio.Task[None]:
        process = self.servers[slot] = Process(f"server{slot}.{next(self._numbers)}")

        async def serve() -> None:
            backend = await self._open_store()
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
        machine.is_embedded = slot < self.setup.get("embedded", 0)
        suffix = f":v-{self.version}" if self.setup.get("versions") else ""

        async def connect() -> Stores:
            return Stores(self.network)

        async def work() -> None:
            backend = await self._open_store() if machine.is_embedded else None
            machine.worker = Worker(
                Embedded(backend, self.embedded_claims) if backend else await connect(),
                machine.app,
                worker_id=f"worker{slot}",
                instance=machine.name + suffix,
                namespace=namespace,
                concurrency=CONCURRENCY,
                capabilities=["gpu"] * (slot < len(self.namespaces)),
                stores_factory=None if backend else connect,
                source=Source(),
                lease_ttl=LEASE_TTL_S,
                liveness_ttl=20,
                drain_timeout=5,
            )
            await machine.worker.run()
            if backend:
                await backend._decided.admissions.close()
            machine.die()

        machine.on_death += [
            lambda: self.network.disconnect(machine),
            lambda: Loop.current.after(RESTART_S, self._start_worker, slot, namespace),
        ]
        machine.start(work())
