"""The entries of a journal that go into one call."""

from __future__ import annotations

from collections import deque

import pytest

from flowfabric.contract.payloads import Payload
from flowfabric.contract.step import StepDone
from flowfabric.worker.replay.writes import BATCH_BYTES_MAX, BATCH_STEPS_MAX, pop_batch


@pytest.mark.parametrize(("count", "size"), [(BATCH_STEPS_MAX, 1), (1, BATCH_BYTES_MAX + 1)])
def test_the_waiter_of_a_failure_stays_in_its_full_batch(count: int, size: int) -> None:
    """In the next batch it would get a later turn than at a replay."""
    write = (StepDone(name="s", payload=Payload(bytes(size))), None)
    writes = deque([*[write] * count, (None, None), write])
    assert [len(pop_batch(writes)) for _ in range(2)] == [count + 1, 1]
