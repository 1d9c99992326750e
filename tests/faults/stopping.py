"""A server and a worker that stop wherever a run can be cut off, until the test lets them go on or kills them.

They are forked from a process that has imported everything, because each is started dozens of times.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, Literal

from flowfabric import backends
from flowfabric.client.http import HttpStores
from flowfabric.contract.conditions import keys_of
from flowfabric.contract.ids import PartitionCounts
from flowfabric.contract.lease import LeasesClaimed
from flowfabric.contract.step import StepsStore
from flowfabric.contract.suspension import Suspend, WaitpointCreate
from flowfabric.server.run import running
from flowfabric.telemetry import log
from flowfabric.worker import Worker
from tests.faults.ten_steps import app_at

FORKING: Final = multiprocessing.get_context("forkserver")
# Stores are imported when they are opened, and pytest by each process, because tests are started with it.
STORES: Final = ("sqlite", "valkey", "postgres")
FORKING.set_forkserver_preload(
    [__name__, "pytest", *(f"flowfabric.backends.{store}.backend" for store in STORES)]
)
SECRET: Final = "s" * 32
LIVENESS_TTL_S: Final = 1.0
"""A worker that lost a lease and lives says so this soon: work that may have killed its workers waits for that."""
FEW: Final = PartitionCounts(flow=16)
TURNS_UNTIL_SENT: Final = 4
"""Turns of the event loop after which a call is on its way."""

Told = tuple[Literal["reached", "ran", "asked"], str, str]
"""What a process tells the test: that it stands at a point, that a step ran and its mark, or whom to answer."""

WATCHED: Final = frozenset(
    {
        "execution.complete",
        "execution.settle",
        "signal.deliver",
        "signal.list",
        "step.list",
        "step.store",
        "suspension.create_waitpoint",
        "suspension.suspend",
    }
)
CLAIM: Final = "lease.claim"


class Points:
    """Tells the test where this process is."""

    def __init__(self, link: Connection) -> None:
        self._link = link

    def tell(self, what: Literal["ran", "asked"], name: str, more: str) -> None:
        """Tell of something that has happened."""
        self._link.send((what, name, more))

    def reach(self, point: str) -> None:
        """Stop here, with everything else in the event loop, until the test says so."""
        self._link.send(("reached", point, ""))
        self._link.recv()

    def watch(self, stores: Any) -> None:
        """Have each call of a run stop before it is made, while it is on its way, and when it is answered."""
        for concept in {name.partition(".")[0] for name in (*WATCHED, CLAIM)}:
            setattr(stores, concept, _Watched(concept, getattr(stores, concept), self))


class _Watched:
    def __init__(self, concept: str, store: Any, points: Points) -> None:
        self._concept = concept
        self._store = store
        self._points = points

    def __getattr__(self, verb: str) -> Callable[[Any], Awaitable[Any]]:
        name = f"{self._concept}.{verb}"
        call: Callable[[Any], Coroutine[Any, Any, Any]] = getattr(self._store, verb)
        if name == CLAIM:
            return lambda command: self._claim(call, command)
        return (lambda command: self._stop(name, call, command)) if name in WATCHED else call

    async def _claim(self, call: Callable[[Any], Awaitable[LeasesClaimed]], command: Any) -> LeasesClaimed:
        claimed = await call(command)
        for lease in claimed.leases:
            self._points.reach(f"{CLAIM} answered, resumed={lease.resumed}")
        return claimed

    async def _stop(self, name: str, call: Callable[[Any], Coroutine[Any, Any, Any]], command: Any) -> Any:
        point = f"{name} {_about(command)}".rstrip()
        self._points.reach(f"{point} to be sent")
        calling = asyncio.create_task(call(command))
        for _ in range(TURNS_UNTIL_SENT):
            await asyncio.sleep(0)
        self._points.reach(f"{point} sent")
        reply = await calling
        self._points.reach(f"{point} answered")
        return reply


def _about(command: Any) -> str:
    match command:
        case StepsStore():
            return ", ".join(sorted(step.name for step in command.steps))
        case WaitpointCreate():
            return command.key
        case Suspend():
            return ", ".join(sorted(keys_of(command.condition)))
        case _:
            return ""


async def serve(points: Points, store_url: str, port: int) -> None:
    """Serve a store, with its timers."""
    backend = await backends.connect(store_url, partitions=FEW)
    points.watch(backend)
    async with running(backend, port=port):
        await asyncio.Event().wait()


async def work(points: Points, url: str, lane: str, lease_ttl_s: float) -> None:
    """Work for a server on a lane."""

    stores = HttpStores(url)
    points.watch(stores)
    worker = Worker(
        stores,
        app_at(points),
        lanes=(lane,),
        lease_ttl=lease_ttl_s,
        liveness_ttl=LIVENESS_TTL_S,
    )
    await worker.run()


def run(
    link: Connection,
    log_path: Path,
    main: Callable[..., Coroutine[Any, Any, None]],
    *arguments: Any,
) -> None:
    """Be such a process, whose output goes to a file."""
    output = os.open(log_path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ["FF_WAITPOINT_HMAC_SECRET"] = SECRET
    log.configure("warning", "text")
    asyncio.run(main(Points(link), *arguments))
