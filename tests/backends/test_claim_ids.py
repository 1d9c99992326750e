"""No lease is both an answer and handed back, and none is neither."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flowfabric.backends.claim_ids import ClaimIds
from flowfabric.contract.errors import OutcomeUnknown, Unavailable


@pytest.mark.parametrize(("error", "is_free"), [(None, False), (OutcomeUnknown, False), (Unavailable, True)])
async def test_a_repetition_gets_a_lease_only_if_its_release_has_certainly_failed(error, is_free) -> None:
    claim = SimpleNamespace(namespace="default", worker_instance="worker", claim_id="claim")
    lease, ids = SimpleNamespace(lease_id="lease", execution_id="run", fence=None), ClaimIds()
    first, second, third = (ids.ask(claim) for _ in range(3))

    async def release(_) -> None:
        assert not third.take([lease])
        await second.hand_back([lease], lambda _: pytest.fail("it is released twice"))
        if error is not None:
            raise error("the store is away")

    await first.hand_back([lease], release)
    assert third.take([lease]) == (lease,) * is_free
