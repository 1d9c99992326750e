"""A batch of creates is refused only when nothing of it can have been created, in whatever order its chunks fail."""

from __future__ import annotations

from itertools import permutations

import pytest

from flowfabric.backends.creating import Outcome, create_chunks
from flowfabric.contract.errors import FlowFabricError, InvalidInput, OutcomeUnknown, Unavailable
from flowfabric.contract.execution import ExecutionDuplicate
from flowfabric.contract.ids import ExecutionId

KNOWN = ExecutionDuplicate(
    execution_id=ExecutionId("{fp:0}:00000000-0000-0000-0000-000000000001"), public_state=None
)

Chunk = list[Outcome] | FlowFabricError


async def chunk(outcome: Chunk) -> list[Outcome]:
    if isinstance(outcome, FlowFabricError):
        raise outcome
    return outcome


@pytest.mark.parametrize(
    ("other", "raised"),
    [
        (OutcomeUnknown("sent"), OutcomeUnknown),
        ([OutcomeUnknown("sent")], OutcomeUnknown),
        ([KNOWN], OutcomeUnknown),
        ([InvalidInput("refused")], Unavailable),
        (Unavailable("away, too"), Unavailable),
    ],
)
async def test_a_chunk_that_was_not_sent(other: Chunk, raised: type[FlowFabricError]) -> None:
    """The other chunk decides between a refusal and an unknown outcome, whether it comes first or last."""
    for order in permutations([Unavailable("away"), other]):
        with pytest.raises(FlowFabricError) as caught:
            await create_chunks(map(chunk, order))
        assert type(caught.value) is raised
