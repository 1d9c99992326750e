"""Processes that die at any step of admission: limits hold, and everything comes back."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest

from flowfabric.contract.errors import OutcomeUnknown, Refused
from flowfabric.contract.ids import Namespace
from flowfabric.contract.lease import Lease
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.limits import HOLDERS_CHECKED_WITHIN_MS
from tests.conformance.conftest import FIRST
from tests.conformance.quota.killing import Killed, Victim
from tests.conformance.world import TTL_MS, World, command, policy
from tests.faults.scenes import KILLS, SEED

CAP = 2
TASKS = 5
SPENT = 20
LIMITED = policy(quota=KindQuota(max_running=CAP), budget_ids=("b",), estimate={"tokens": 30})


class Life:
    """One namespace in which one process is killed and another one does the rest."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.namespace = Namespace(name)
        self.held: dict[str, int] = {}
        """Until when somebody may run each execution."""
        self.reports = 0

    async def hold(self, leases: tuple[Lease, ...]) -> None:
        """Note who runs now: never more than the cap."""
        now_ms = self.world.now_ms
        self.held = {
            each: until
            for each, until in self.held.items()
            # Of those that the process had when it died, some may have ended.
            if until > now_ms and (await self.world.describe(each)).current_lease is not None
        }
        self.held |= {lease.execution_id: now_ms + TTL_MS for lease in leases}
        assert len(self.held) <= CAP, "more run than may"

    async def work(self, stores: Any, worker: str) -> int:
        """Claim once, spend, and end in one way or another; return how many were claimed."""
        claim = command(
            "lease.claim",
            namespace=self.namespace,
            worker_id=worker,
            worker_instance=worker,
            lanes=("default",),
            max_tasks=TASKS,
            lease_ttl_ms=TTL_MS,
        )
        leases = (await stores.lease.claim(claim)).leases
        await self.hold(leases)
        for number, lease in enumerate(leases):
            self.reports += 1
            await stores.budget.spend(command("budget.spend", lease, usage={"tokens": SPENT}))
            end = "execution.complete" if number % 2 else "execution.fail"
            await getattr(stores.execution, end.partition(".")[2])(command(end, lease))
            self.held.pop(lease.execution_id, None)
        return len(leases)


async def _live(world: World, name: str, at: int, *, is_carried_out: bool) -> bool:
    """Kill a process at its n-th call, and have another one do what is left; return whether there was such a call."""
    life = Life(world, name)
    await world.budget.create(budget_id="b", namespace=life.namespace, hard={"tokens": 10_000})
    created = [await world.create(namespace=life.namespace, policy=LIMITED, kind="k") for _ in range(TASKS)]
    victim = Victim(world.backend, at, is_carried_out=is_carried_out)
    with suppress(Killed, OutcomeUnknown, Refused):
        while await life.work(victim, "victim"):
            pass
    for _ in range(4 * TASKS):
        if not await life.work(world.backend, "survivor"):
            if all([(await world.describe(each)).completed_at_ms is not None for each in created]):
                break
            await world.advance(TTL_MS)
    else:
        raise AssertionError("the work is never done")
    await world.advance(TTL_MS)
    await world.advance(HOLDERS_CHECKED_WITHIN_MS)  # a check waits so long for a lost release
    quota = await world.quota.describe(quota_id="kind:k", namespace=life.namespace)
    budget = await world.budget.describe(budget_id="b", namespace=life.namespace)
    assert (quota.running, quota.holders) == (0, ())
    assert budget.reserved == {"tokens": 0}
    # Of one report it is not known whether it was counted.
    assert budget.used["tokens"] in (life.reports * SPENT, (life.reports - 1) * SPENT)
    return victim.is_dead


@pytest.mark.timeout(1_800)
async def test_a_process_dies_at_each_step(local: World, access: str) -> None:
    """Wherever it dies, never more than the cap run, all slots and reservations come back, and the work gets done."""
    # Stores of other processes are slower, and run the same rules: of their steps each life takes others.
    stride = 1 if access == FIRST else 5
    first = random.Random(SEED).randrange(stride)
    kills, life = 0, 0
    while life == 0 or kills < KILLS:
        at, died = (first + life) % stride, True
        while died:
            died = False
            for carried in (False, True):
                died |= await _live(local, f"n{life}-{at}-{carried}", at, is_carried_out=carried)
                kills += died
            at += stride
        life += 1
    print(f"{kills} kills, FLOWFABRIC_FAULT_SEED={SEED}")
    assert kills * stride >= 40
