"""Claims and renewals whose requests or replies are lost between the HTTP client and a real server."""

from __future__ import annotations

import asyncio

import pytest

import flowfabric
from flowfabric.backends.renewing import renew_all
from flowfabric.client.facade import Client
from flowfabric.contract.errors import (
    StaleLease,
    Unavailable,
)
from flowfabric.contract.ids import Lane, WorkerId, WorkerInstance, mint_uuid
from flowfabric.contract.lease import (
    CALLER_GONE,
    LeaseClaim,
    LeaseClaimGranted,
    LeaseGrant,
    LeaseGranted,
    LeaseRelease,
    LeaseRenew,
    LeaseTaken,
)
from tests.client.conftest import Served
from tests.client.cutting import Cut, CuttingProxy
from tests.client.test_resend import CREATE, Connect, connect, proxy
from tests.client.working import claim_one, complete

__all__ = ["connect", "proxy"]  # fixtures


async def test_a_claim_whose_reply_is_lost_gets_the_same_leases(
    proxy: CuttingProxy, connect: Connect
) -> None:
    """A re-sent claim carries the same claim id, so nothing stays leased to nobody."""
    stores = connect()
    for _ in range(3):
        await stores.execution.create(CREATE)
    proxy.cut("/claim", Cut.REPLY)
    claimed = await stores.lease.claim(
        LeaseClaim(
            worker_id=WorkerId("w"),
            worker_instance=WorkerInstance("w-1"),
            lanes=(Lane("default"),),
            max_tasks=2,
        )
    )
    assert len(claimed.leases) == 2
    active = [info async for info in Client(stores).list(state="active")]
    assert {info.execution_id for info in active} == {lease.execution_id for lease in claimed.leases}


async def test_what_a_repeated_claim_gets_stays_its_own(
    proxy: CuttingProxy, connect: Connect, served: Served
) -> None:
    """Another server that was asked first, and has found its client gone, cannot take it back any more."""
    stores = connect()
    await stores.execution.create(CREATE)
    proxy.cut("/claim", Cut.REPLY)
    lease = await claim_one(stores)
    with pytest.raises(StaleLease):
        await served.backend.lease.release(
            LeaseRelease(execution_id=lease.execution_id, fence=lease.fence, reason=CALLER_GONE)
        )
    await complete(stores, lease)


async def test_a_repeated_claim_releases_renewed_leases_that_it_no_longer_gets(
    proxy: CuttingProxy, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first try fails among the renewals, and a new limit admits only one run to the second."""
    stores = connect()
    runs = [(await stores.execution.create(CREATE)).execution_id for _ in range(2)]
    claim = LeaseClaim(
        worker_id="w", worker_instance="w-1", lanes=("default",), max_tasks=2, claim_id=mint_uuid()
    )

    async def renew_and_fail(*arguments):
        await renew_all(*arguments)
        raise Unavailable

    proxy.cut("/claim", Cut.REPLY)
    with monkeypatch.context() as patched:
        patched.setattr("flowfabric.client.http.renew_all", renew_and_fail)
        with pytest.raises(Unavailable):
            await stores.lease.claim(claim)
    await Client(stores).quotas.set("lane:default", max_running=1)
    (first,) = (await stores.lease.claim(claim)).leases
    await complete(stores, first)
    assert {first.execution_id, (await claim_one(stores)).execution_id} == set(runs)


async def test_a_used_grant_whose_reply_is_lost_is_the_same_lease(
    proxy: CuttingProxy, connect: Connect
) -> None:
    """A re-sent claim of a grant carries the same lease and attempt ids."""
    stores = connect()
    created = await stores.execution.create(CREATE)
    granted = await stores.lease.grant(
        LeaseGrant(
            worker_id=WorkerId("w"), worker_instance=WorkerInstance("w-1"), execution_id=created.execution_id
        )
    )
    assert isinstance(granted, LeaseGranted)
    proxy.cut("/claim-granted", Cut.REPLY)
    taken = await stores.lease.claim_granted(
        LeaseClaimGranted(
            execution_id=created.execution_id, worker_id=WorkerId("w"), worker_instance=WorkerInstance("w-1")
        )
    )
    assert isinstance(taken, LeaseTaken)
    assert proxy.count("/claim-granted") == 2


@pytest.mark.parametrize(("bound", "ttl_ms"), [("RENEWAL_HEDGE_S", None), ("RENEWAL_HEDGE_MIN_S", 200)])
async def test_a_silent_renewal_gets_copies(proxy, served, monkeypatch, bound, ttl_ms) -> None:
    """Its lease would run out before several tries in a row have reached their deadlines."""
    monkeypatch.setattr(f"flowfabric.client.http.{bound}", 0.02)
    async with flowfabric.connect(proxy.url) as ff:
        await ff.submit("count")
        lease = await claim_one(served.backend)
        proxy.cut("/renew", Cut.SILENCE, times=5)
        renewal = LeaseRenew(execution_id=lease.execution_id, fence=lease.fence, lease_ttl_ms=ttl_ms)
        renewed = await asyncio.wait_for(ff.stores.lease.renew(renewal), 10)
    assert renewed.lease_expires_at_ms > lease.granted_at_ms
    assert proxy.count("/renew") > 5
