"""Creating executions in Postgres: concurrent creates share a statement, and a thousand are a few statements.

A create is a row in a call of `execution_create`. Its id is fixed before it is sent, so repeating it is safe; it is
repeated when the function says that the kind's defaults it went by are not the stored ones. What must stay true: a
create whose key an open transaction has taken comes again until that has ended, and holds up nobody else.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from flowfabric.backends.creating import Created, Outcome, create_chunks
from flowfabric.backends.postgres import shapes
from flowfabric.backends.postgres.batching import Batch
from flowfabric.backends.postgres.calling import CALL_TIMEOUT_S, refusal
from flowfabric.backends.postgres.catalog import Catalog, is_stale
from flowfabric.backends.postgres.pool import Record, ran_out_of_time
from flowfabric.backends.postgres.shapes import CreateCall
from flowfabric.backends.postgres.store import Store
from flowfabric.backends.reply import Again
from flowfabric.chance import CHANCE
from flowfabric.contract.errors import (
    Corrupt,
    FlowFabricError,
    InvalidInput,
    Refused,
    ResourceExhausted,
    Unavailable,
)
from flowfabric.contract.execution import ExecutionCreate, ExecutionCreateMany, ExecutionsCreated
from flowfabric.contract.ids import ExecutionId

CHUNKS_AT_ONCE: Final = 2
CREATE: Final = Batch(
    function=shapes.FUNCTION, types=shapes.TYPES, columns=shapes.ANSWERED, most=256, is_heavy=True
)
KEY_TAKEN: Final = "key_taken"
"""The function's answer to a create whose idempotency key an open transaction has taken."""
APART: Final = msgspec.structs.replace(CREATE, most=shapes.CHUNK)
"""The same with a queue of its own, for those that come again: they take a while."""
LOOK_AGAIN_S: Final = 0.25
_TRIES: Final = 8
_TAKEN: Final = "an open transaction has this idempotency key; nothing was executed"


class _Many:
    """A create of many, under way."""

    def __init__(self) -> None:
        self.until: Final = time.monotonic() + CALL_TIMEOUT_S
        self.window: Final = asyncio.Semaphore(CHUNKS_AT_ONCE)
        self.failure: Unavailable | ResourceExhausted | None = None


class Creator:
    """Creates executions in one store."""

    def __init__(self, store: Store, catalog: Catalog) -> None:
        self._calls = store.calls
        self._catalog = catalog
        self._counts = store.layout.partitions
        self._retention_ms = store.retention_ms
        self._statement: Final = CREATE.build_call(store.schema)

    async def create(self, command: ExecutionCreate) -> Created:
        """Create one execution."""
        command.check()
        return await self._create(command, CREATE, time.monotonic() + CALL_TIMEOUT_S)

    async def _create(self, command: ExecutionCreate, batch: Batch, until: float) -> Created:
        """Create one execution, again for as long as an open transaction has its key or id, but not after `until`."""
        await self._catalog.ensure()
        execution_id: ExecutionId | None = None
        tries = 0
        while tries < _TRIES:
            prepared = self._prepare(command, execution_id)
            try:
                return _answer(prepared, await self._calls.hot(batch, prepared.values, None))
            except Again as again:
                execution_id = prepared.definition.execution_id
                if again.code != KEY_TAKEN:
                    tries += 1
                    await self._catalog.refresh()
                    continue
                if time.monotonic() >= until:
                    raise Unavailable(_TAKEN) from None
            except Unavailable as error:
                if not ran_out_of_time(error) or time.monotonic() >= until:
                    raise
            batch = APART
            await asyncio.sleep(LOOK_AGAIN_S * CHANCE.uniform(0.5, 1.0))  # sleeps: backs off
        raise Unavailable(shapes.UNSETTLED)

    async def create_many(self, command: ExecutionCreateMany) -> ExecutionsCreated:
        """Create many, each with its own outcome; other callers' operations run in between."""
        command.check()
        await self._catalog.ensure()
        many = _Many()
        return await create_chunks(
            self._create_chunk(many, each) for each in shapes.chunks(command.executions)
        )

    async def _create_chunk(self, many: _Many, items: Sequence[ExecutionCreate]) -> list[Outcome]:
        """Create some of a batch; raise Unavailable or ResourceExhausted when that failed for all of them."""
        # While the store works on some chunks, the next one is prepared.
        async with many.window:
            if many.failure is not None:
                raise many.failure
            try:
                found = await self._send(items, many.until)
            except (Unavailable, ResourceExhausted) as error:
                many.failure = error
                raise
        taken = [item for item, outcome in zip(items, found, strict=True) if outcome is None]
        later = iter(await self._create_each(taken, APART, many.until))
        return [outcome if outcome is not None else next(later) for outcome in found]

    async def _send(self, items: Sequence[ExecutionCreate], until: float) -> Sequence[Outcome | None]:
        """Create what can be created now; None: an open transaction has its key."""
        minted: dict[int, ExecutionId] = {}
        for _ in range(_TRIES):
            outcomes: list[Outcome | None] = [None] * len(items)
            sent: list[tuple[int, CreateCall]] = []
            for at, item in enumerate(items):
                try:
                    item.check()
                    prepared = self._prepare(item, minted.get(at))
                except Refused as refused:
                    outcomes[at] = refused
                else:
                    minted[at] = prepared.definition.execution_id
                    sent.append((at, prepared))
            rows: Sequence[Record] = ()
            if sent:
                try:
                    rows = await self._calls.change(
                        self._statement, *shapes.columns_of([prepared for _, prepared in sent])
                    )
                except (Corrupt, InvalidInput, Unavailable) as error:
                    if isinstance(error, Unavailable) and not ran_out_of_time(error):
                        raise
                    # Rolled back as a whole because of one of them.
                    return await self._create_each(items, CREATE, until)
            if is_stale(rows):
                await self._catalog.refresh()
                continue
            for row in rows:
                at, prepared = sent[int(row["at"]) - 1]
                outcomes[at] = _outcome(prepared, row) if row["code"] != KEY_TAKEN else None
            return outcomes
        raise Unavailable(shapes.UNSETTLED)

    async def _create_each(
        self, items: Sequence[ExecutionCreate], batch: Batch, until: float
    ) -> list[Outcome]:
        async def create(item: ExecutionCreate) -> Outcome:
            try:
                item.check()
                return await self._create(item, batch, until)
            except (Refused, Unavailable, Corrupt) as error:
                return error

        return await asyncio.gather(*map(create, items))

    def _prepare(self, command: ExecutionCreate, execution_id: ExecutionId | None) -> CreateCall:
        published = self._catalog.find_task(command.namespace, command.kind)
        return shapes.prepare(command, published, self._counts, self._retention_ms, execution_id)


def _answer(prepared: CreateCall, row: Record) -> Created:
    return shapes.answer_of(
        prepared, row["status"], row["execution_id"], row["public_state"], row["created_at_ms"]
    )


def _outcome(prepared: CreateCall, row: Record) -> Outcome:
    if row["code"] is None:
        return _answer(prepared, row)
    found = refusal(row["code"], row["message"], row["details"])
    if not isinstance(found, FlowFabricError):
        raise Corrupt("a create was answered with a code that is not a refusal")
    return found
