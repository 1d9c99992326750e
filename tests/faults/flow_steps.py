"""A server and a worker that run flows, and stop at each step until the test lets them go on or kills them.

The steps of a server are its decisions: before one is made, while it is written, and when it has been.
"""

from __future__ import annotations

import asyncio
from typing import Any

from flowfabric import App, Context, PermanentError, backends
from flowfabric.backends.deciding import DecisionRequest
from flowfabric.client.http import HttpStores
from flowfabric.contract.payloads import encode_json
from flowfabric.server.run import running
from flowfabric.worker import Worker
from tests.faults.stopping import FEW, LIVENESS_TTL_S, TURNS_UNTIL_SENT, Points


def app_at(points: Points) -> App:
    """Make the tasks that random flows consist of."""
    app = App("flows")

    @app.task(max_lost_processes=100)
    async def leaf(ctx: Context, name: str, succeeds: bool, got: list[Any]) -> str:
        """Tell what came from upstreams, and do as one is told."""
        points.tell("ran", f"{ctx.execution_id} {ctx.attempt}", encode_json(got).decode())
        if not succeeds:
            raise PermanentError("as wanted")
        return name

    @app.task(max_lost_processes=100)
    async def caller(ctx: Context, name: str, succeeds: bool, got: list[Any]) -> str:
        """Have two others race for the answer, without a lease meanwhile."""
        points.tell("ran", f"{ctx.execution_id} {ctx.attempt}", encode_json(got).decode())
        either = [leaf.using(name=f"{name}/{at}") for at in range(2)]
        won = await ctx.race(either, name=name, succeeds=True, got=[])
        if not succeeds:
            raise PermanentError("as wanted")
        return won

    return app


async def serve(points: Points, store_url: str, port: int) -> None:
    """Serve a store, with its timers."""
    backend: Any = await backends.connect(store_url, partitions=FEW)
    decide = backend.ledger.settle

    async def settle(asked: DecisionRequest) -> Any:
        points.reach("to be decided")
        deciding = asyncio.create_task(decide(asked))
        for _ in range(TURNS_UNTIL_SENT):
            await asyncio.sleep(0)
        points.reach("being written")
        decision = await deciding
        points.reach("written")
        return decision

    backend.ledger.settle = settle
    points.watch(backend)
    async with running(backend, port=port):
        await asyncio.Event().wait()


async def work(points: Points, url: str, lease_ttl_s: float) -> None:
    """Work for a server."""

    stores = HttpStores(url)
    points.watch(stores)
    worker = Worker(stores, app_at(points), lease_ttl=lease_ttl_s, liveness_ttl=LIVENESS_TTL_S)
    await worker.run()
