"""Claims that are repeated: a lease whose caller has gone is handed back, unless a repetition was answered with it.

A client whose connection broke comes again with the same claim id, and may do so just as its first call is granted
something. What must stay true: no lease is both an answer and handed back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final
from weakref import WeakValueDictionary

from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.lease import Lease, LeaseClaim, LeaseRelease
from flowfabric.contract.transient import TRANSIENT


class _ClaimId:
    __slots__ = ("__weakref__", "calls", "holders")

    def __init__(self) -> None:
        self.calls = 0
        self.holders: dict[str, set[int]] = {}
        """The calls that are answered with each lease; nobody: it is being handed back."""


class Asking:
    """One call of a claim."""

    __slots__ = ("_claim_id", "_number")

    def __init__(self, claim_id: _ClaimId) -> None:
        claim_id.calls += 1
        self._claim_id = claim_id
        self._number = claim_id.calls

    def take(self, leases: Iterable[Lease]) -> tuple[Lease, ...]:
        """Return what the call may be answered with: the leases that were not handed back meanwhile."""
        taken: list[Lease] = []
        for lease in leases:
            holders = self._claim_id.holders.setdefault(lease.lease_id, {self._number})
            if holders:
                holders.add(self._number)
                taken.append(lease)
        return tuple(taken)

    def give_up(self, leases: Iterable[Lease]) -> tuple[Lease, ...]:
        """Return what is to be handed back of what the call was leased."""
        left: list[Lease] = []
        for lease in leases:
            holders = self._claim_id.holders.setdefault(lease.lease_id, {self._number})
            if holders <= {self._number}:
                holders.clear()
                left.append(lease)
            holders.discard(self._number)
        return tuple(left)

    async def hand_back(
        self, leases: Iterable[Lease], release: Callable[[LeaseRelease], Awaitable[object]]
    ) -> None:
        """Give leases up and release them. One that is certainly not released is free for a repetition again."""

        async def release_one(lease: Lease) -> None:
            try:
                await release(LeaseRelease.unheard(lease))
            except TRANSIENT as error:
                if not isinstance(error, OutcomeUnknown):
                    self._claim_id.holders.pop(lease.lease_id, None)

        # One release at a time: a second one might succeed after the first has failed.
        held = [lease for lease in leases if self._claim_id.holders.get(lease.lease_id, True)]
        await asyncio.gather(*map(release_one, self.give_up(held)))


class ClaimIds:
    """The claim ids in use. One is forgotten with its last call."""

    def __init__(self) -> None:
        self._used: Final[WeakValueDictionary[tuple[str, str, str], _ClaimId]] = WeakValueDictionary()

    def ask(self, command: LeaseClaim) -> Asking:
        """Note that a call begins."""
        if command.claim_id is None:
            return Asking(_ClaimId())
        key = command.namespace, command.worker_instance, command.claim_id
        claim_id = self._used.get(key)
        if claim_id is None:
            claim_id = self._used[key] = _ClaimId()
        return Asking(claim_id)
