"""Writing runs that are copied from another store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

from flowfabric.backends import assets
from flowfabric.backends.copying import KEYS_AT_ONCE, KeptKey, Stamp, key_until_ms
from flowfabric.backends.sqlite import rows
from flowfabric.backends.sqlite.apply import store_new, store_stream
from flowfabric.backends.sqlite.writer import Transaction, Writer
from flowfabric.contract.execution import Loaded
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import LifecyclePhase
from flowfabric.contract.stream import Frame, StreamRecord, parse_attempt_cursor

_CREATE: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/create.sql")
_STREAM: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/stream.sql")
_APPLY: Final = assets.load_statements("flowfabric.backends.sqlite", "sql/apply.sql")


class SqliteReceiver:
    """Writes what only a file itself can."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer

    async def place(self, runs: Sequence[tuple[Loaded, Payload]]) -> None:
        """Write runs that are not there, in this order, with their inputs."""

        def run(transaction: Transaction) -> None:
            transaction.log.refuse_growth()
            for loaded, payload in runs:
                definition = loaded.definition
                route_id = transaction.catalog.register(transaction, definition)
                store_new(transaction, definition, loaded.record, payload, route_id, takes_place=False)
                if definition.idempotency_key is not None:
                    key = definition.namespace, definition.idempotency_key
                    stands_for = definition.execution_id, definition.digest, key_until_ms(definition)
                    transaction.execute(_CREATE["remember_key"], (*key, *stands_for))

        await self._writer.write(run, weight=len(runs))

    async def stamps(self, runs: Sequence[ExecutionId]) -> dict[str, Stamp]:
        """Return the stamps of the runs that are finished and settled, by uuid."""
        uuids = {rows.pack_uuid(run): run[-36:] for run in runs}
        wanted = {"uuids": b"".join(uuids), "offsets": str(list(range(1, 16 * len(uuids), 16)))}
        found = await self._writer.write(lambda transaction: transaction.all(_CREATE["records"], wanted))
        return {
            uuids[uuid]: (record.last_mutation_at_ms, record.history_count, record.retention_due_at_ms)
            for uuid, data in found
            if (record := rows.decode_record(data)).settle_at_ms is None
            and record.state.lifecycle_phase is LifecyclePhase.TERMINAL
        }

    async def kept_keys(self) -> AsyncIterator[Sequence[KeptKey]]:
        """Yield every key."""
        after = "", ""
        while True:
            found: list[Any] = await self._writer.write(
                lambda transaction, after=after: transaction.all(_CREATE["keys"], (*after, KEYS_AT_ONCE))
            )
            if not found:
                return
            yield [
                KeptKey(
                    namespace=each[0],
                    key=each[1],
                    execution_id=each[2],
                    digest=each[3],
                    expires_at_ms=each[4],
                )
                for each in found
            ]
            after = found[-1][:2]

    async def keep_keys(self, found: Sequence[KeptKey]) -> int:
        """Write keys whose runs may be gone."""
        whole = [each for each in found if each.key]

        def run(transaction: Transaction) -> None:
            for each in whole:
                key = each.namespace, each.key, each.execution_id, each.digest, each.expires_at_ms
                transaction.execute(_CREATE["remember_key"], key)

        await self._writer.write(run, weight=max(1, len(whole)))
        return len(found) - len(whole)

    async def write_frames(
        self, run: ExecutionId, attempt_index: int, stream: StreamRecord, frames: Sequence[Frame]
    ) -> None:
        """Write how far an attempt's stream goes, and these of its frames."""

        def write(transaction: Transaction) -> None:
            seq = rows.load(transaction, run).seq
            store_stream(transaction, seq, attempt_index, stream)
            for each in frames:
                transaction.execute(
                    _STREAM["insert_frame"],
                    (
                        seq,
                        attempt_index,
                        *parse_attempt_cursor(each.frame_id),
                        each.sequence,
                        each.mode.value,
                        each.frame_type,
                        each.payload.content_type,
                        each.correlation_id,
                        each.ttl_ms,
                        each.summary_version,
                        each.payload.data,
                    ),
                )

        await self._writer.write(write, weight=max(1, len(frames)))

    async def drop_frames(self, run: ExecutionId, attempt_index: int) -> None:
        """Remove an attempt's frames."""

        def drop(transaction: Transaction) -> None:
            transaction.execute(_APPLY["delete_frames_of"], (rows.load(transaction, run).seq, attempt_index))

        await self._writer.write(drop)
