"""A drain of runs with limits: admissions and releases share commits, and each counts once."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.backends.composed.limits import admission, book, implied
from flowfabric.backends.deciding import DecisionRequest
from flowfabric.backends.shared_ledger import SharedLedger
from flowfabric.contract.ids import mint_uuid
from flowfabric.contract.limit import KindQuota, is_book
from tests.conformance.quota.killing import Process
from tests.conformance.quota.test_faults import claiming
from tests.conformance.world import World, command, policy

LIMITED = policy(quota=KindQuota(max_running=9), budget_ids=("b",), estimate={"tokens": 30})
NEVER_S = 3_600.0


class Counting(Process):
    """A process that counts its decisions about books."""

    decisions = 0

    async def reach(self, call: Callable[[Any], Awaitable[Any]], argument: Any) -> Any:
        """Make a call."""
        self.decisions += isinstance(argument, DecisionRequest) and is_book(argument.execution_id)
        return await call(argument)


async def test_a_release_shares_the_next_commit(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a drain each claim costs one decision, and the last releases are written when the process closes."""
    for module in (admission, book):
        monkeypatch.setattr(module, "RELEASED_WITHIN_S", NEVER_S)
    monkeypatch.setattr(implied, "FRESH_FOR_S", NEVER_S)
    await world.budget.create(budget_id="b", hard={"tokens": 60})
    process = Counting(world.backend)
    counts: list[int] = []
    for _ in range(admission.DRAIN_AFTER + 4):
        created = {await world.create(policy=LIMITED) for _ in range(2)}
        process.decisions = 0
        leases = (await process.lease.claim(claiming())).leases
        assert {lease.execution_id for lease in leases} == created
        for lease in leases:
            await process.execution.complete(command("execution.complete", lease))
        counts.append(process.decisions)
    assert counts[-2:] == [1, 1]
    await process.decided.admissions.close()
    assert (await world.quota.describe(quota_id="kind:k")).running == 0
    assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 0}


async def test_a_drain_decides_from_memory(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that alone writes a book on a shared store does not load it for each admission and release."""
    monkeypatch.setattr(implied, "FRESH_FOR_S", NEVER_S)
    await local.budget.create(budget_id="b", hard={"tokens": 60})
    loads: list[bool] = []
    load = SharedLedger._try

    async def counted(ledger: SharedLedger, records: Any, callers: Any) -> Any:
        loads.append(is_book(callers[0].asked.execution_id))
        return await load(ledger, records, callers)

    monkeypatch.setattr(SharedLedger, "_try", counted)
    for number in range(12):
        if number == 6:
            loads.clear()
        await local.execution.complete(await local.leased(policy=LIMITED))
    assert not any(loads)


async def test_a_repeated_claim_counts_once(world: World) -> None:
    """A claim that is repeated after other decisions about its limits takes no second share of them."""
    await world.budget.create(budget_id="b", hard={"tokens": 999})
    await world.create(policy=LIMITED)
    claim_id = mint_uuid()
    (first,) = await world.claim(claim_id=claim_id)
    await world.budget.describe(budget_id="b")
    await world.leased(policy=LIMITED)
    (again,) = await world.claim(claim_id=claim_id)
    assert again.lease_id == first.lease_id
    assert (await world.quota.describe(quota_id="kind:k")).running == 2
    assert (await world.budget.describe(budget_id="b")).reserved == {"tokens": 60}


@pytest.mark.parametrize("second", [LIMITED, policy()], ids=["with limits", "without"])
async def test_a_late_copy_of_a_claim_leaves_renewed_leases_alone(world: World, second: Any) -> None:
    """The copy finds more leases than it takes. Their worker has them from a repetition, and runs them."""
    await world.budget.create(budget_id="b", hard={"tokens": 999})
    await world.create(policy=LIMITED)
    await world.create(policy=second)
    claim_id = mint_uuid()
    leases = await world.claim(claim_id=claim_id, max_tasks=2)
    for lease in leases:
        await world.lease.renew(lease)
    assert (len(leases), len(await world.claim(claim_id=claim_id, max_tasks=1))) == (2, 1)
    for lease in leases:
        await world.execution.complete(lease)


@pytest.mark.parametrize("quota_id", ["kind:k", "lane:default"])
async def test_a_claim_at_a_full_limit_is_repeated_anywhere(local: World, quota_id: str) -> None:
    """A claim that took a freed slot gets its lease again, also from another process that finds the limit full."""
    await local.quota.create(quota_id="lane:default", max_running=1 if quota_id == "lane:default" else 9)
    for _ in range(3):
        await local.create(policy=policy(quota=KindQuota(max_running=1 if quota_id == "kind:k" else 9)))
    one, other = Counting(local.backend), Counting(local.backend)
    (first,) = (await one.lease.claim(claiming())).leases
    assert not (await other.lease.claim(claiming())).leases
    await one.execution.complete(command("execution.complete", first))
    claim = replace(claiming(), claim_id=mint_uuid())
    (lost,) = (await one.lease.claim(claim)).leases
    for process in (one, other, one, other, Counting(local.backend)):
        assert [each.lease_id for each in (await process.lease.claim(claim)).leases] == [lost.lease_id]
    assert (await local.quota.describe(quota_id=quota_id)).running == 1
