"""Renews the leases of an earlier claim before a worker gets them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

import msgspec

from flowfabric.contract.lease import Lease, LeaseRenew, LeaseRenewed
from flowfabric.contract.transient import suppress_refusal

Renew = Callable[[LeaseRenew], Awaitable[LeaseRenewed]]


async def renew_all(leases: Iterable[Lease], renew: Renew) -> tuple[Lease, ...]:
    """Return the leases that still live, with their whole time before them.

    Raises: `Unavailable`, also when only some were renewed.
    """
    renewed = await asyncio.gather(*(_renew(lease, renew) for lease in leases))
    return tuple(lease for lease in renewed if lease is not None)


async def _renew(lease: Lease, renew: Renew) -> Lease | None:
    with suppress_refusal():
        renewed = await renew(LeaseRenew(execution_id=lease.execution_id, fence=lease.fence))
        return msgspec.structs.replace(
            lease,
            lease_expires_at_ms=renewed.lease_expires_at_ms,
            renewal_deadline_ms=renewed.renewal_deadline_ms,
        )
    return None
