"""Leases as functions answer them: reading them, and asking again for those of a claim that was made before."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import asdict

from flowfabric.backends.columns import lease_of
from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.record import MutableFields, decode_tags, unpack
from flowfabric.backends.valkey.store import Store
from flowfabric.contract import limits
from flowfabric.contract.errors import Corrupt, OutcomeUnknown, Unavailable
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.lease import Lease, LeaseClaim
from flowfabric.contract.payloads import Payload

REPLY_BYTES_MAX: Final = limits.BODY_BATCH_MAX
"""Inputs in one reply, which the last one may exceed."""
_LEASE_VALUES: Final = 8


class RankedLease(msgspec.Struct, frozen=True):
    """A lease, and its place in the order of work."""

    score: int
    lease: Lease


class LeaseReader:
    """Reads leases of one store."""

    def __init__(self, store: Store) -> None:
        self._calls = store.calls
        self._partitions = store.partitions

    async def repeat(self, command: LeaseClaim, numbers: Sequence[int] | None) -> tuple[Lease, ...]:
        """Return the leases of a claim made before that still live."""
        partitions = [
            self._partitions.all[number] for number in numbers or () if number < len(self._partitions.all)
        ]
        found = await asyncio.gather(*(self._repeat_in(command, partition) for partition in partitions))
        return best_first(each for batch in found for each in batch)

    async def _repeat_in(self, command: LeaseClaim, partition: Partition) -> list[RankedLease]:
        _, found = await self._calls.call(
            partition,
            "lease_claim",
            (
                # No index is looked at, but the function has one key for it.
                partition.eligible(keys.route_id("", "", "")),
                partition.due,
                partition.own,
                partition.lost,
                partition.lanes,
            ),
            mode="repeat",
            lane="",
            namespace=command.namespace,
            worker_id=command.worker_id,
            worker_instance=command.worker_instance,
            ttl_ms=command.lease_ttl_ms,
            claim_id=command.claim_id,
            most=limits.CLAIM_TASKS_MAX,
            bound=None,
            room=REPLY_BYTES_MAX,
            ids=[],
        )
        return await self.read(partition, found)

    async def read(self, partition: Partition, values: Sequence[Any]) -> list[RankedLease]:
        """Read leases as functions answer them, and the inputs that were too large to come along."""
        found: list[RankedLease] = []
        for at in range(0, len(values), _LEASE_VALUES):
            uuid, record, definition, tags, media, data, nonce, sequence = values[at : at + _LEASE_VALUES]
            if data is None:
                data = await self._read_input(partition, nonce)
            payload = Payload(data, media.decode())
            packed = unpack(record, MutableFields)
            execution_id = ExecutionId(f"{partition.tag}{uuid.decode()}")
            if None in (packed.lease_id, packed.attempt_id, packed.attempt_index, packed.attempt_type):
                raise Corrupt("a run that was leased has no lease")
            lease = lease_of(execution_id, asdict(packed), definition, decode_tags(tags), payload, sequence)
            found.append(RankedLease(packed.eligible_since_ms - packed.priority * 1_000_000_000_000, lease))
        return found

    async def _read_input(self, partition: Partition, nonce: bytes | None) -> bytes:
        if nonce is None:
            raise Corrupt("a run that was leased has no input")
        try:
            (data,) = await self._calls.read(partition, [("GET", partition.payload(nonce.decode()))])
        except Unavailable as error:
            raise OutcomeUnknown(f"it is leased, but its input cannot be read: {error.message}") from error
        if data is None:
            raise Corrupt("the input of a run is gone")
        return data


def best_first(found: Iterable[RankedLease]) -> tuple[Lease, ...]:
    """Return the leases in the order of work."""
    ordered = sorted(found, key=lambda each: (each.score, each.lease.execution_id[-36:]))
    return tuple(each.lease for each in ordered)
