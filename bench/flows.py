"""Flows of members that do nothing: chains, joins over many, races, and how long a large one takes to write."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from bench.drain import KIND, LANE, claim_command
from bench.measure import percentile
from bench.stores import place
from flowfabric import Client
from flowfabric.backends import connect
from flowfabric.contract.backend import Backend
from flowfabric.contract.execution import ExecutionComplete, ExecutionCreate
from flowfabric.contract.flow import FlowCreate, FlowDescribe
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import Lease
from flowfabric.contract.payloads import Payload
from flowfabric.engine.supervisor import Engine
from flowfabric.worker import App, Context, Worker

CHAIN: Final = 10
PAUSE_S: Final = 0.01
WAIT_MS: Final = 30_000
LOOK_S: Final = 0.005
GRACE_S: Final = 5.0
REST_S: Final = 0.05
TURNS: Final = 2


def member(name: str, *after: str, need: int = 0) -> FlowMember:
    """Build a member that waits for others."""
    return FlowMember(name=name, kind=KIND, lane=LANE, after=tuple(After(each) for each in after), need=need)


def chain() -> tuple[FlowMember, ...]:
    """Build members each of which waits for the one before."""
    return tuple(member(str(number), *([str(number - 1)] if number else [])) for number in range(CHAIN))


@asynccontextmanager
async def running(url: str) -> AsyncIterator[Backend]:
    """Open a store and run its timers, which do what a completion leaves undone."""
    backend = await connect(url)
    engine = Engine(backend)
    await engine.start()
    try:
        yield backend
    finally:
        await engine.stop(GRACE_S)
        await backend.close()


async def submit(backend: Backend, members: Sequence[FlowMember]) -> ExecutionId:
    """Create a flow whole."""
    return (await backend.flow.create(FlowCreate(flow_kind=KIND, members=tuple(members)))).flow_id


async def _complete(backend: Backend, lease: Lease) -> None:
    await backend.execution.complete(ExecutionComplete(execution_id=lease.execution_id, fence=lease.fence))


async def lone_chain(store: str, count: int) -> dict[str, Any]:
    """Run one chain after the other, and beside each a single execution from its submission to its start."""
    starts: list[float] = []
    chains: list[float] = []
    async with place(store) as where, running(where.url) as backend:

        async def work(tasks: int) -> float:
            """Return when the last one started."""
            for _ in range(tasks):
                (lease,) = (await backend.lease.claim(claim_command(0, wait_ms=WAIT_MS))).leases
                at = time.perf_counter()
                await _complete(backend, lease)
            return at

        for _ in range(count):
            for tasks, times in ((1, starts), (CHAIN, chains)):
                working = asyncio.create_task(work(tasks))
                await asyncio.sleep(PAUSE_S)  # sleeps: the worker waits by then
                began = time.perf_counter()
                if tasks == 1:
                    await backend.execution.create(ExecutionCreate(kind=KIND, lane=LANE, input=Payload(b"1")))
                else:
                    await submit(backend, chain())
                times.append(await working - began)
    return {
        "start_p50_ms": percentile(starts, 0.5) * 1_000,
        "chain_p50_ms": percentile(chains, 0.5) * 1_000,
        "chain_p99_ms": percentile(chains, 0.99) * 1_000,
    }


async def _run(backend: Backend, tasks: int, slots: int) -> None:
    """Claim and complete so many members, which become ready one after the other."""
    left = tasks

    async def slot(number: int) -> None:
        nonlocal left
        while left > 0:
            for lease in (await backend.lease.claim(claim_command(number, wait_ms=100))).leases:
                left -= 1
                await _complete(backend, lease)

    await asyncio.gather(*map(slot, range(slots)))


async def chains(store: str, count: int, slots: int) -> dict[str, Any]:
    """Run many chains at once."""
    async with place(store) as where, running(where.url) as backend:
        for _ in range(count):
            await submit(backend, chain())
        meter = where.meter().start()
        await _run(backend, count * CHAIN, slots)
        meter.stop()
    return meter.figures(count * CHAIN, flows_per_s=count / meter.wall_s)


async def fan(store: str, width: int, slots: int) -> dict[str, Any]:
    """One member, then many, then one that waits for all of them."""
    names = [f"part {number}" for number in range(width)]
    members = [member("first"), *(member(name, "first") for name in names), member("last", *names)]
    async with place(store) as where, running(where.url) as backend:
        began = time.perf_counter()
        await submit(backend, members)
        written_s = time.perf_counter() - began
        meter = where.meter().start()
        await _run(backend, len(members), slots)
        meter.stop()
    return meter.figures(len(members), written_s=written_s)


async def losers(store: str, width: int) -> dict[str, Any]:
    """Let many members run for one that needs the first; time how long the last loser goes on after that."""
    names = [str(number) for number in range(width)]
    async with place(store) as where, running(where.url) as backend:
        flow_id = await submit(backend, [*map(member, names), member("winner", *names, need=1)])
        leases: list[Lease] = []
        while len(leases) < width:
            leases += (await backend.lease.claim(claim_command(0, 64, wait_ms=100))).leases
        began = time.perf_counter()
        await _complete(backend, leases[0])
        first_s = time.perf_counter() - began
        describe = FlowDescribe(flow_id=flow_id)
        while (await backend.flow.describe(describe)).counts.get("cancelled", 0) < width - 1:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)  # sleeps: nobody says when
        told_s = time.perf_counter() - began
    return {"answered_s": first_s, "told_s": told_s}


async def large(store: str, width: int, layers: int, after: int) -> dict[str, Any]:
    """Submit one large flow: layers of members, each of which waits for some of the layer before."""
    members = [
        member(
            f"{layer}.{number}",
            *(f"{layer - 1}.{(number + step) % width}" for step in range(after if layer else 0)),
        )
        for layer in range(layers)
        for number in range(width)
    ]
    async with place(store) as where, running(where.url) as backend:
        meter = where.meter().start()
        await submit(backend, members)
        meter.stop()
    return meter.figures(len(members), wall_s=meter.wall_s)


# Through the SDK --------------------------------------------------------------------------------------------------

SHAPES: Final = ("plain", "map", "join", "serial", "chain", "calls")
"""Side by side: eleven plain tasks, a task with `ctx.map` of ten, a workflow of nine tasks and their sum. One after the
other: eleven plain tasks, a workflow of ten, a task with ten `ctx.call`."""


class _Shapes:
    """Tasks that do nothing, and the ways to submit ten of them."""

    def __init__(self) -> None:
        self.app = app = App("bench")
        self.ended: asyncio.Queue[None] = asyncio.Queue()

        @app.task
        async def plain(number: int) -> int:
            self.ended.put_nowait(None)
            return number

        @app.task
        async def part(number: int) -> int:
            return number

        @app.task
        async def total(numbers: list[int]) -> int:
            self.ended.put_nowait(None)
            return sum(numbers)

        @app.task
        async def maps(ctx: Context) -> None:
            await ctx.map(part, range(CHAIN))
            self.ended.put_nowait(None)

        @app.task
        async def calls(ctx: Context) -> None:
            for number in range(CHAIN):
                await ctx.call(part, number)
            self.ended.put_nowait(None)

        def chained(client: Client) -> Awaitable[Any]:
            workflow = app.workflow("chain")
            last = workflow.add(part, 0)
            for _ in range(CHAIN - 2):
                last = workflow.add(part, last.result)
            return client.submit(workflow.add(plain, last.result))

        def joined(client: Client) -> Awaitable[Any]:
            workflow = app.workflow("join")
            return client.submit(workflow.add(total, workflow.map(part, range(CHAIN - 1)).result))

        self._submit: dict[str, Callable[[Client], Awaitable[Any]]] = {
            "plain": lambda client: client.submit_many(plain, [{"number": 1}] * (CHAIN + 1)),
            "serial": lambda client: client.submit(plain, 1),
            "map": lambda client: client.submit(maps),
            "calls": lambda client: client.submit(calls),
            "chain": chained,
            "join": joined,
        }

    async def run(self, client: Client, shape: str, at_once: int) -> None:
        """Submit so many of a shape, and wait until their last tasks have run."""
        for _ in range(CHAIN + 1 if shape == "serial" else 1):
            await asyncio.gather(*(self._submit[shape](client) for _ in range(at_once)))
            for _ in range(at_once * (CHAIN + 1 if shape == "plain" else 1)):
                await self.ended.get()


async def price(store: str, count: int, at_once: int, shapes: Sequence[str] = SHAPES) -> dict[str, Any]:
    """Measure the processor time of each shape in milliseconds: of client, worker and store together."""
    tasks = _Shapes()
    async with (
        place(store) as where,
        running(where.url) as backend,
        Worker(backend, tasks.app, concurrency=16),
    ):
        client = Client(backend)
        meters = {shape: where.meter() for shape in shapes}
        for shape in shapes:
            await tasks.run(client, shape, at_once)  # the first round prepares statements and connections
        for _ in range(TURNS):
            for shape, meter in meters.items():
                await asyncio.sleep(REST_S)  # sleeps: the last completions are stored
                meter.start()
                for _ in range(count):
                    await tasks.run(client, shape, at_once)
                await asyncio.sleep(REST_S)  # sleeps: likewise
                meter.stop()
    runs = TURNS * count * at_once
    return {f"{shape}_ms": (each.cpu_s + each.server_s) / runs * 1_000 for shape, each in meters.items()}
