"""The notice of a lost lease may overtake the answer that grants the lease."""

from __future__ import annotations

import asyncio

from flowfabric import App, Client, Context
from flowfabric.worker import Worker
from flowfabric.worker.heartbeat import LeaseKeeper
from tests.worker.rig import PATIENCE_S, Rig


async def test_a_cancel_overtakes_a_claim(rig: Rig, monkeypatch) -> None:
    """The task stops long before its first renewal is due."""
    app, heard, stopped = App("early"), asyncio.Event(), asyncio.Event()
    claim, check, release = rig.stores.lease.claim, LeaseKeeper._check, rig.stores.lease.release

    @app.task
    async def endless(ctx: Context) -> None:
        await asyncio.Event().wait()

    async def claim_slowly(command):
        claimed = await claim(command)
        for lease in claimed.leases:
            await Client(rig.stores).run(lease.execution_id).cancel()
            await heard.wait()
        return claimed

    monkeypatch.setattr(rig.stores.lease, "claim", claim_slowly)
    monkeypatch.setattr(rig.stores.lease, "release", lambda command: stopped.set() or release(command))
    monkeypatch.setattr(LeaseKeeper, "_check", lambda *arguments: check(*arguments) or heard.set())
    await rig.submit(endless)
    async with Worker(rig.stores, app, lease_ttl="1h"), asyncio.timeout(PATIENCE_S):
        await stopped.wait()
