"""Writing runs that are copied from another store, with the rights of the tables' owner."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

import msgspec

from flowfabric.backends.copying import KEYS_AT_ONCE, KeptKey, key_until_ms
from flowfabric.backends.definitions import encode_definition
from flowfabric.backends.postgres.record import columns_of, execution_id_of, place_of
from flowfabric.backends.postgres.shapes import shape_of
from flowfabric.backends.postgres.store import Store
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.contract.stream import Frame, StreamRecord, parse_attempt_cursor

_ENCODE: Final = msgspec.json.encode


class PostgresReceiver:
    """Writes what only a schema itself can."""

    def __init__(self, store: Store) -> None:
        self._calls = store.calls
        self._sql = store.sql("sql/queries/receiving.sql")

    async def place(self, runs: Sequence[tuple[Loaded, Payload]]) -> None:
        """Write runs that are not there, in this order, with their inputs."""
        places: list[tuple[object, ...]] = []
        remembered: list[tuple[object, ...]] = []
        for loaded, payload in runs:
            definition = loaded.definition
            partition, uuid = place_of(definition.execution_id)
            row = {
                **msgspec.to_builtins(shape_of(definition, None)),
                **columns_of(loaded.record),
                "id": uuid,
                "partition": partition,
                "created_at_ms": definition.created_at_ms,
                "absolute_deadline_ms": definition.deadline_at_ms,
            }
            document = encode_definition(msgspec.structs.replace(definition, created_at_ms=0))
            what = definition.digest, document, payload.content_type, payload.data
            places.append((_ENCODE(row).decode(), *what))
            if definition.idempotency_key is not None:
                key = definition.namespace, definition.idempotency_key
                stands_for = partition, uuid, definition.digest, key_until_ms(definition)
                remembered.append((*key, *stands_for))
        async with self._calls.transaction() as connection:
            await connection.executemany(self._sql["place"], places)
            await connection.executemany(self._sql["remember_key"], remembered)

    async def stamps(self, runs: Sequence[ExecutionId]) -> dict[str, tuple[int, int, int | None]]:
        """Return the stamps of the runs that are finished and settled, by uuid."""
        rows = await self._calls.rows(self._sql["stamps"], [run[-36:] for run in runs])
        return {row[0]: (row[1], row[2], row[3]) for row in rows}

    async def kept_keys(self) -> AsyncIterator[Sequence[KeptKey]]:
        """Yield every key."""
        after = "", ""
        while found := await self._calls.rows(self._sql["keys"], *after, KEYS_AT_ONCE):
            yield [
                KeptKey(
                    namespace=row["namespace"],
                    key=row["key"],
                    execution_id=execution_id_of(row["partition"], row["id"]),
                    digest=row["digest"],
                    expires_at_ms=row["expires_at_ms"],
                )
                for row in found
            ]
            after = found[-1]["namespace"], found[-1]["key"]

    async def keep_keys(self, found: Sequence[KeptKey]) -> int:
        """Write keys whose runs may be gone."""
        whole = [each for each in found if each.key]
        for each in whole:
            stands_for = *place_of(each.execution_id), each.digest, each.expires_at_ms
            await self._calls.change(self._sql["remember_key"], each.namespace, each.key, *stands_for)
        return len(found) - len(whole)

    async def write_frames(
        self, run: ExecutionId, attempt_index: int, stream: StreamRecord, frames: Sequence[Frame]
    ) -> None:
        """Write how far an attempt's stream goes, and these of its frames."""
        _, uuid = place_of(run)
        row = {name: getattr(stream, name) for name in stream.__struct_fields__ if name != "document"}
        row |= {"attempt_index": attempt_index, "cut_ms": [0, 0, 0]}
        row["document"] = f"\\x{bytes(stream.document).hex()}" if stream.version else None
        await self._calls.change(self._sql["drop_stream"], uuid, attempt_index)
        await self._calls.change(self._sql["put_stream"], uuid, _ENCODE(row).decode())
        if frames:
            columns = zip(*map(_columns_of, frames), strict=True)
            await self._calls.change(self._sql["put_frames"], uuid, attempt_index, *map(list, columns))

    async def drop_frames(self, run: ExecutionId, attempt_index: int) -> None:
        """Remove an attempt's frames."""
        await self._calls.change(self._sql["drop_frames"], place_of(run)[1], attempt_index)


def _columns_of(frame: Frame) -> tuple[object, ...]:
    return (
        *parse_attempt_cursor(frame.frame_id),
        frame.sequence,
        frame.mode.value,
        frame.frame_type,
        frame.payload.content_type,
        frame.correlation_id,
        frame.ttl_ms,
        frame.summary_version,
        frame.payload.data,
    )
