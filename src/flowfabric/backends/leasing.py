"""Decisions about leases on stores that many processes share: grants, and the leases of a dead worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from flowfabric.backends.deciding import Decider, DecisionRequest
from flowfabric.contract import ids
from flowfabric.contract.errors import ExecutionNotFound, OutcomeUnknown, ResourceExhausted, Unavailable
from flowfabric.contract.execution import ExecutionContext, ExecutionReadContext, ExecutionReadInfo, Loaded
from flowfabric.contract.ids import AttemptId, ExecutionId, Lane, LeaseId
from flowfabric.contract.lease import (
    LeaseClaimGranted,
    LeaseGrant,
    LeaseGranted,
    LeaseTaken,
    ReclaimCapExceeded,
)
from flowfabric.contract.merged import without_parts
from flowfabric.contract.states import LaneState
from flowfabric.contract.stream import StreamRecord
from flowfabric.contract.worker import WorkerMarkDead
from flowfabric.rules import lease as rules
from flowfabric.rules.decision import Decision

ExpireHeld = Callable[[WorkerMarkDead, Sequence[ExecutionId]], Awaitable[int]]
"""Expires the leases that a dead worker holds on these runs, and returns how many."""


class Leasing:
    """Decisions about leases of one store."""

    def __init__(
        self,
        decided: Decider,
        *,
        read_lane: Callable[[ExecutionId, Lane], Awaitable[LaneState]],
        load_stream: Callable[[ExecutionId, int], Awaitable[StreamRecord | None]],
    ) -> None:
        self._decided = decided
        self._read_lane = read_lane
        self._load_stream = load_stream

    async def grant(
        self, command: LeaseGrant, execution_id: ExecutionId
    ) -> LeaseGranted | ReclaimCapExceeded:
        """Permit one worker to take an execution."""
        info = await self._decided.stores["execution"].read_info(ExecutionReadInfo(execution_id=execution_id))
        lane_state = await self._read_lane(execution_id, info.lane)
        return await self._decided.decide(
            execution_id,
            lambda loaded, now_ms: rules.grant(loaded, command, lane_state=lane_state, now_ms=now_ms),
        )

    async def claim_granted(self, command: LeaseClaimGranted) -> LeaseTaken | ReclaimCapExceeded:
        """Use a grant."""
        command.check()
        lease_id = command.lease_id or LeaseId(ids.mint_uuid())
        attempt_id = command.attempt_id or AttemptId(ids.mint_uuid())
        taken: list[Loaded] = []

        def take(loaded: Loaded, now_ms: int) -> Decision[Any]:
            decision = rules.claim_granted(
                loaded, command, lease_id=lease_id, attempt_id=attempt_id, now_ms=now_ms
            )
            taken[:] = [Loaded(loaded.definition, decision.record or loaded.record)]
            return decision

        capped = await self._decided.answer(DecisionRequest(command.execution_id, command.attempt_id, take))
        if capped is not None:
            return capped
        attempt = taken[0].record.attempt
        assert attempt is not None, "what is leased has an attempt"
        try:
            read = ExecutionReadContext(execution_id=command.execution_id, in_parts=True)
            context: ExecutionContext = await self._decided.stores["execution"].read_context(read)
            stream = await self._load_stream(command.execution_id, attempt.attempt_index)
        except (Unavailable, ResourceExhausted) as error:
            raise OutcomeUnknown(
                f"the lease was taken, but what was leased was not read: {error.message}"
            ) from error
        sequence = stream.last_sequence if stream is not None else 0
        return LeaseTaken(lease=rules.view(taken[0], without_parts(context.input), sequence))

    async def expire_held(self, command: WorkerMarkDead, execution_ids: Sequence[ExecutionId]) -> int:
        """Expire the leases that a dead worker holds on these runs; return how many."""
        return sum(await asyncio.gather(*(self._expire_held(command, each) for each in execution_ids)))

    async def _expire_held(self, command: WorkerMarkDead, execution_id: ExecutionId) -> bool:
        def expire(loaded: Loaded, now_ms: int) -> Decision[Any]:
            lease = loaded.record.lease
            holder = (loaded.definition.namespace, lease.worker_instance if lease is not None else None)
            if holder != (command.namespace, command.worker_instance):
                return Decision()
            return rules.mark_dead(loaded, now_ms, command.reason)

        try:
            decision = await self._decided.ledger.settle(DecisionRequest(execution_id, None, expire))
        except ExecutionNotFound:
            return False
        return decision.record is not None
