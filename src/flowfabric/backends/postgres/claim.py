"""Claiming: one statement leases the best work there is for all claims of this process that look at that moment.

The function looks, picks and leases; here its rows become leases, and inputs too large to come along are read.
What must stay true: a claim that finds only what others hold just then looks again soon, for they may let go of it
without a word; and a claim is never answered by a catalog that misses a route.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final

from flowfabric.backends.columns import lease_of
from flowfabric.backends.postgres.batching import Batch
from flowfabric.backends.postgres.calling import CALL_TIMEOUT_S
from flowfabric.backends.postgres.catalog import STALE, Catalog
from flowfabric.backends.postgres.record import decode_tags, execution_id_of
from flowfabric.backends.postgres.store import Store
from flowfabric.backends.reply import Again
from flowfabric.backends.wakeups import Topic
from flowfabric.chance import CHANCE
from flowfabric.contract import limits
from flowfabric.contract.errors import Corrupt, FlowFabricError, OutcomeUnknown, Unavailable
from flowfabric.contract.lease import Lease, LeaseClaim
from flowfabric.contract.payloads import Payload

IN_USE: Final = "claim_in_use"
"""The claim's id is in use elsewhere. A claim that found only locked runs is `contended`."""
ENDED_MANY: Final = "ended_many"
"""The claim found only runs that had to end. They have ended, and there are more."""
LOOK_AGAIN_MIN_S: Final = 0.001
LOOK_AGAIN_MAX_S: Final = 0.03
PATIENCE_S: Final = 0.1
"""How long a claim that does not wait looks again for locked runs."""
INPUTS_AT_ONCE: Final = limits.BODY_BATCH_MAX // limits.PAYLOAD_BYTES_MAX
"""Inputs that are read in one statement."""

CLAIM: Final = Batch(
    function="lease_claim",
    types=("text", "text", "integer", "text", "text", "bigint", "uuid", "integer"),
    columns=(
        "id",
        "partition",
        "seq",
        "created_at_ms",
        "priority",
        "eligible_since_ms",
        "lease_id",
        "lease_epoch",
        "ttl_ms",
        "expires_at_ms",
        "attempt_id",
        "attempt_index",
        "attempt_type",
        "attempt_epoch",
        "timeout_at_ms",
        "deadline_at_ms",
        "retry_count",
        "frame_sequence",
        "tags",
        "document",
        "input_type",
        "input",
    ),
)


class Claims:
    """Carries out claims on one store."""

    def __init__(self, store: Store, catalog: Catalog) -> None:
        self._calls = store.calls
        self._catalog = catalog
        self._sql = store.sql("sql/queries/lease.sql")

    async def claim(
        self, command: LeaseClaim, *, is_again: bool, woken: Topic | None, until: float | None
    ) -> tuple[Lease, ...]:
        """Lease up to `max_tasks` executions, best first.

        Raises: Unavailable when nothing was leased, OutcomeUnknown when that is not known or a large input of what was
            leased cannot be read.
        """
        del is_again, woken
        began = time.monotonic()
        patience = began + PATIENCE_S if until is None else until
        pause_s = LOOK_AGAIN_MIN_S
        while True:
            try:
                return await self._look(command)
            except Again as again:
                if again.code == STALE:
                    await self._catalog.refresh()
                    continue
                if again.code == ENDED_MANY and (until is None or time.monotonic() < until):
                    continue
                is_in_use = again.code == IN_USE
            now = time.monotonic()
            if is_in_use and now >= began + CALL_TIMEOUT_S:
                raise Unavailable("a claim with this id is under way elsewhere")
            if not is_in_use and now >= patience:
                return ()
            await asyncio.sleep(pause_s * CHANCE.uniform(0.5, 1.0))
            pause_s = min(2 * pause_s, LOOK_AGAIN_MAX_S)

    async def _look(self, command: LeaseClaim) -> tuple[Lease, ...]:
        routes = await self._catalog.fitting(command)
        rows = await self._calls.hot_rows(
            CLAIM,
            (
                command.namespace,
                _as_text(routes),
                self._catalog.revision,
                command.worker_id,
                command.worker_instance,
                command.lease_ttl_ms,
                command.claim_id,
                command.max_tasks,
            ),
            command.claim_id,
        )
        inputs = await self._inputs([row["seq"] for row in rows if row["input"] is None])
        leases: list[Lease] = []
        for row in sorted(rows, key=lambda row: (-row["priority"], row["eligible_since_ms"], row["id"])):
            if row["document"] is None:
                raise Corrupt(f"run {row['id']} has lost its definition")
            data = row["input"] if row["input"] is not None else inputs.get(row["seq"])
            if data is None:
                # It has ended since then, and is gone.
                continue
            run, payload = execution_id_of(row["partition"], row["id"]), Payload(data, row["input_type"])
            tags = decode_tags(row["tags"])
            leases.append(lease_of(run, row, row["document"], tags, payload, row["frame_sequence"]))
        return tuple(leases)

    async def _inputs(self, seqs: Sequence[int]) -> Mapping[int, bytes]:
        """Read the inputs of leases; a run that retention has removed meanwhile has none."""
        found: dict[int, bytes] = {}
        for start in range(0, len(seqs), INPUTS_AT_ONCE):
            try:
                rows = await self._calls.rows(self._sql["input"], seqs[start : start + INPUTS_AT_ONCE])
            except FlowFabricError as error:
                raise OutcomeUnknown(
                    f"the inputs of what was leased could not be read: {error.message}"
                ) from error
            found.update((row["seq"], row["input"]) for row in rows)
        return found


@lru_cache(maxsize=4_096)
def _as_text(routes: tuple[int, ...]) -> str:
    """Write routes as the text of an array, the same for all claims that look at the same ones."""
    return f"{{{','.join(map(str, sorted(routes)))}}}"
