"""Writing runs that are copied from another store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

import msgspec

from flowfabric.backends.copying import KeptKey, Stamp, key_until_ms
from flowfabric.backends.definitions import encode_definition
from flowfabric.backends.valkey import keys
from flowfabric.backends.valkey.calling import UNCONFIRMED, translate_error
from flowfabric.backends.valkey.catalog import Catalog
from flowfabric.backends.valkey.encoding import packed_of
from flowfabric.backends.valkey.frames import Header, keys_of
from flowfabric.backends.valkey.fsck import ValkeyShelves
from flowfabric.backends.valkey.keys import Partition
from flowfabric.backends.valkey.record import (
    INLINE_BYTES_MAX,
    MutableFields,
    PackedStream,
    pack,
    static_of,
    unpack,
)
from flowfabric.backends.valkey.scatter import scatter
from flowfabric.backends.valkey.store import Store
from flowfabric.backends.valkey.wire import Command, ServerError
from flowfabric.backends.vectors import VECTORS
from flowfabric.contract import limits
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId, execution_uuid
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import FrameMode, LifecyclePhase
from flowfabric.contract.stream import Frame, StreamRecord

_NOTHING: Final[dict[str, Any]] = dict.fromkeys(MutableFields.__struct_fields__)


class ValkeyReceiver:
    """Writes what only a server itself can."""

    def __init__(self, store: Store) -> None:
        self._calls = store.calls
        self._catalog: Catalog = store.catalog
        self._partitions = store.partitions
        self._shelves = ValkeyShelves(store)

    async def place(self, runs: Sequence[tuple[Loaded, Payload]]) -> None:
        """Write runs that are not there, with their inputs."""
        for loaded, payload in runs:
            definition = loaded.definition
            rid = await self._catalog.register(definition)
            partition, uuid = (
                self._partitions.of(definition.execution_id),
                execution_uuid(definition.execution_id),
            )
            nonce = keys.fresh_nonce() if len(payload.data) > INLINE_BYTES_MAX else None
            known: dict[str, Any] = {**_NOTHING, "created_at_ms": definition.created_at_ms}
            static = static_of(definition, rid, nonce, payload.content_type, len(payload.data))
            fields: list[str | bytes] = ["d", pack(static), "h", definition.digest]
            fields += ["j", encode_definition(msgspec.structs.replace(definition, created_at_ms=0))]
            commands: list[Command] = []
            if nonce is None:
                fields += ["i", payload.data]
            else:
                commands.append(("SET", partition.payload(nonce), payload.data))
            if definition.idempotency_key is not None:
                hashed = keys.idempotency_hash(definition.namespace, definition.idempotency_key)
                fields += ["q", hashed]
                entry = _entry_of(uuid, definition.digest, key_until_ms(definition))
                commands.append(("SET", partition.idempotency(hashed), entry))
            # A run is there once it has its record, which another copy may have written meanwhile.
            key, record = partition.execution(uuid), pack(packed_of(MutableFields(**known), loaded.record))
            await self._write(partition, [*commands, ("HSET", key, *fields), ("HSETNX", key, "v", record)])

    async def stamps(self, runs: Sequence[ExecutionId]) -> dict[str, Stamp]:
        """Return the stamps of the runs that are finished and settled, by uuid."""
        places = [(self._partitions.of(run), execution_uuid(run)) for run in runs]
        found = await scatter(self._calls, [(at, ("HGET", at.execution(uuid), "v")) for at, uuid in places])
        return {
            uuid: (record.last_mutation_at_ms, record.history_count, record.retention_due_at_ms)
            for (_, uuid), data in zip(places, found, strict=True)
            if data is not None
            and (record := unpack(data, MutableFields)).settle_at_ms is None
            and VECTORS[record.vector].lifecycle_phase is LifecyclePhase.TERMINAL
        }

    async def kept_keys(self) -> AsyncIterator[Sequence[KeptKey]]:
        """Yield the keys whose runs are gone; the others are known by their runs."""
        async for names in self._shelves.scan("{fp:*}:k:*"):
            found: list[KeptKey] = []
            entries = await scatter(
                self._calls, [(each, ("GET", each.idempotency(hashed))) for each, (_, hashed) in names]
            )
            for (partition, (_, hashed)), entry in zip(names, entries, strict=True):
                if entry is not None:
                    uuid, digest, expires_at_ms = msgspec.msgpack.decode(b"\x93" + entry)
                    run = ExecutionId(partition.tag + uuid)
                    found.append(
                        KeptKey(
                            hashed=hashed, execution_id=run, digest=digest, expires_at_ms=int(expires_at_ms)
                        )
                    )
            is_there = await self._are_there(found)
            yield [each for each, there in zip(found, is_there, strict=True) if not there]

    async def keep_keys(self, found: Sequence[KeptKey]) -> int:
        """Write keys whose runs are gone; the others are there with their runs."""
        now_ms = await self._calls.now_ms()
        for each, there in zip(found, await self._are_there(found), strict=True):
            if not there and each.expires_at_ms > now_ms:
                partition = self._partitions.of(each.execution_id)
                hashed = each.hashed or keys.idempotency_hash(each.namespace, each.key)
                entry = _entry_of(execution_uuid(each.execution_id), each.digest, each.expires_at_ms)
                kept_ms = min(each.expires_at_ms - now_ms, limits.DURATION_MAX_MS)
                await self._write(partition, [("SET", partition.idempotency(hashed), entry, "PX", kept_ms)])
        return 0

    async def _are_there(self, found: Sequence[KeptKey]) -> list[int]:
        places = [
            (self._partitions.of(each.execution_id), execution_uuid(each.execution_id)) for each in found
        ]
        return await scatter(self._calls, [(each, ("EXISTS", each.execution(uuid))) for each, uuid in places])

    async def write_frames(
        self, run: ExecutionId, attempt_index: int, stream: StreamRecord, frames: Sequence[Frame]
    ) -> None:
        """Write how far an attempt's stream goes, and these of its frames."""
        partition, uuid = self._partitions.of(run), execution_uuid(run)
        names = keys_of(partition, uuid, attempt_index)
        commands: list[Command] = [
            ("XADD", names[each.mode], each.frame_id, "h", _header_of(each), "p", each.payload.data)
            for each in frames
        ]
        packed = PackedStream(**{name: getattr(stream, name) for name in PackedStream.__struct_fields__})
        fields: list[str | bytes] = [f"s{attempt_index}", pack(packed)]
        if stream.version:
            fields += [f"y{attempt_index}", bytes(stream.document)]
        await self._write(partition, [*commands, ("HSET", partition.execution(uuid), *fields)])

    async def drop_frames(self, run: ExecutionId, attempt_index: int) -> None:
        """Remove an attempt's frames."""
        partition = self._partitions.of(run)
        names = keys_of(partition, execution_uuid(run), attempt_index)
        await self._write(partition, [("UNLINK", names[mode]) for mode in FrameMode])

    async def _write(self, partition: Partition, commands: Sequence[Command]) -> None:
        replies, is_confirmed = await self._calls.execute(partition, commands)
        for reply in replies:
            if isinstance(reply, ServerError):
                raise translate_error(reply)
        if not is_confirmed:
            raise OutcomeUnknown(UNCONFIRMED)


def _entry_of(uuid: str, digest: str, expires_at_ms: int) -> bytes:
    return b"".join(map(msgspec.msgpack.encode, (uuid, digest, expires_at_ms)))


def _header_of(frame: Frame) -> bytes:
    return pack(
        Header(
            frame.sequence,
            frame.frame_type,
            frame.payload.content_type,
            frame.correlation_id,
            frame.ttl_ms,
            frame.summary_version,
        )
    )
