"""The day that lies behind the demonstration, played within seconds as if the shop's workers had carried it out.

Each run is a generator of the instants at which it goes on. The clock of a store in memory is moved from one to the
next; in the end the store is copied to its file. Time in a store never goes back: the day is over before the server
starts.
"""

from __future__ import annotations

import heapq
import itertools
import json
import math
import time
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, Final

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.cli.demo.shop import QUESTION, TURNS, USUAL, chance, model_answer
from flowfabric.contract.attempt import AttemptWriteLog, LogLine
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ExecutionComplete, ExecutionCreate, ExecutionFail
from flowfabric.contract.ids import Kind, Lane, WorkerId, WorkerInstance
from flowfabric.contract.lease import Lease, LeaseClaim
from flowfabric.contract.limits import LEASE_TTL_MAX_MS
from flowfabric.contract.payloads import Payload
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.contract.states import FailureClass
from flowfabric.contract.step import StepDone, StepsStore

RUNS: Final = 1_400
PATIENCE_S: Final = 3.5
"""Processor time; a slower machine plays fewer runs."""
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 22 * HOUR_MS
IMPORTED: Final = 3_000
_POLICY: Final = ExecutionPolicy(retention_ms=7 * 24 * HOUR_MS)

Run = AsyncGenerator[float]
"""Yields the instants at which it goes on."""


async def play(file: Path) -> None:
    """Write the day's store to a file, replacing its content."""
    for ending in ("", "-wal", "-shm"):
        file.with_name(file.name + ending).unlink(missing_ok=True)
    now_ms = int(time.time() * 1_000)
    clock = ManualClock(start_ms=now_ms - DAY_MS)
    backend = await backends.connect("sqlite:///:memory:", clock=clock)
    try:
        await _play(_Day(backend, clock, now_ms))
        clock.set(max(clock.now_ms(), now_ms))
        await backend.maintenance.backup(file)
    finally:
        await backend.close()


async def _play(day: _Day) -> None:
    """Let every run go on when its time has come; past the patience, begin only every fourth of the usual ones.

    The last hour is always whole: the opening page shows it by the minute.
    """
    number = itertools.count()
    special = day.special()
    going = [(at_ms, next(number), run) for at_ms, run in (*special, *day.usual_ones())]
    heapq.heapify(going)
    until = time.process_time() + PATIENCE_S
    begun: set[int] = set()
    while going:
        at_ms, key, run = heapq.heappop(going)
        may_skip = key >= len(special) and at_ms < day.end_ms - HOUR_MS
        if may_skip and key % 4 and key not in begun and time.process_time() > until:
            await run.aclose()
            continue
        begun.add(key)
        day.clock.set(max(day.clock.now_ms(), int(at_ms)))
        next_ms = await anext(run, None)
        if next_ms is not None and next_ms < day.end_ms:
            heapq.heappush(going, (next_ms, key, run))


class _Day:
    """The runs of the day."""

    def __init__(self, backend: Backend, clock: ManualClock, end_ms: int) -> None:
        self.backend = backend
        self.clock = clock
        self.end_ms = end_ms

    def special(self) -> list[tuple[float, Run]]:
        """Return the runs that are worth a look, with the instants at which they begin."""
        agents = ((self.end_ms - hour * HOUR_MS, self.agent()) for hour in range(1, 22, 2))
        return [*agents, (self.end_ms - 0.6 * HOUR_MS, self.catalog())]

    def usual_ones(self) -> list[tuple[float, Run]]:
        """Return the others: more by day than by night, and many lately."""
        start_ms = self.end_ms - DAY_MS
        kinds = [kind for kind, usual in USUAL.items() for _ in range(usual.share)]
        found: list[tuple[float, Run]] = []
        for number in range(RUNS):
            part = 0.5 + math.asin(2 * chance.random() - 1) / math.pi * 0.9
            at_ms = start_ms + part * DAY_MS
            if number % 5 == 0:
                at_ms = self.end_ms - chance.random() * HOUR_MS
            found.append((at_ms, self.usual(chance.choice(kinds), number, at_ms)))
        return found

    async def usual(self, kind: str, number: int, at_ms: float) -> Run:
        """One of the runs of which there are hundreds; for ten minutes no card can be charged."""
        usual = USUAL[kind]
        order = 4_000 + number
        lease = await self.begin(kind, {"order": order}, {"input.order": str(order)}, usual.lane)
        took_ms = 1_000 * usual.seconds * math.exp(chance.gauss(0, usual.spread))
        is_down = kind == "order.charge" and 24 < (self.end_ms - at_ms) / 60_000 < 34
        fails = is_down or chance.random() < usual.failing
        for name in usual.steps[: len(usual.steps) - fails]:
            began_ms = self.clock.now_ms()
            yield began_ms + took_ms / len(usual.steps)
            await self.keep(lease, StepDone(name=name, payload=Payload(b"true"), started_at_ms=began_ms))
        if not usual.steps or fails:
            yield self.clock.now_ms() + took_ms
        why = "ConnectionError: the card network did not answer" if is_down else usual.failure.format(n=order)
        await (self.fail(lease, why) if fails else self.complete(lease, "done"))

    async def agent(self) -> Run:
        """An agent that asks a model some turns."""
        lease = await self.begin("agent.research", {"question": QUESTION}, {"agent.name": "buyer"})
        for number, turn in enumerate(TURNS):
            began_ms = self.clock.now_ms()
            yield began_ms + chance.uniform(1_500, 14_000)
            payload = Payload(json.dumps(model_answer(number, QUESTION)).encode())
            await self.keep(lease, StepDone(name=turn.name, payload=payload, started_at_ms=began_ms))
        await self.complete(lease, TURNS[-1].answer)

    async def catalog(self) -> Run:
        """A run of thousands of steps, one of them slow."""
        lease = await self.begin("catalog.import", {"pages": IMPORTED}, {})
        for start in range(0, IMPORTED, 100):
            began_ms = self.clock.now_ms()
            yield began_ms + (9_400 if start == 1_300 else chance.uniform(900, 3_000))
            pages = (StepDone(name=f"page {start + n}", started_at_ms=began_ms + n) for n in range(100))
            await self.keep(lease, *pages)
        await self.complete(lease, IMPORTED)

    async def begin(self, kind: str, arguments: Any, tags: dict[str, str], lane: str = "default") -> Lease:
        """Submit a run, and have a worker take it."""
        queue, task = Lane(lane), Kind(kind)
        body = Payload(json.dumps(arguments).encode())
        await self.backend.execution.create(
            ExecutionCreate(kind=task, lane=queue, tags=tags, input=body, creator="shop", policy=_POLICY)
        )
        claim = LeaseClaim(
            worker_id=WorkerId("node"),
            worker_instance=WorkerInstance("node:1"),
            lanes=(queue,),
            kinds=(task,),
            lease_ttl_ms=LEASE_TTL_MAX_MS,
        )
        return (await self.backend.lease.claim(claim)).leases[0]

    async def keep(self, lease: Lease, *steps: StepDone) -> None:
        """Keep finished steps."""
        await self.backend.step.store(
            StepsStore(execution_id=lease.execution_id, fence=lease.fence, steps=steps)
        )

    async def complete(self, lease: Lease, result: Any) -> None:
        """End a run with success."""
        payload = Payload(json.dumps(result).encode())
        await self.backend.execution.complete(
            ExecutionComplete(execution_id=lease.execution_id, fence=lease.fence, result=payload)
        )

    async def fail(self, lease: Lease, why: str) -> None:
        """End a run with a failure, which its log names too."""
        held: dict[str, Any] = {"execution_id": lease.execution_id, "fence": lease.fence}
        line = LogLine(self.clock.now_ms(), "error", why)
        await self.backend.attempt.write_log(AttemptWriteLog(**held, number=1, lines=(line,)))
        await self.backend.execution.fail(
            ExecutionFail(**held, failure_class=FailureClass.PERMANENT, message=why)
        )
