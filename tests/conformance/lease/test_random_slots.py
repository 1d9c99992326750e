"""Operators end leases and waiting runs, and workers repeat their reports. A slot is in use until its task has stopped.

`FLOWFABRIC_SLOT_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from flowfabric.contract.errors import Refused
from flowfabric.contract.lease import Lease
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.policies import FixedBackoff, RetryPolicy
from tests.conformance.flow.building import flow_id, member
from tests.conformance.world import TTL_MS, World, payload, policy

SEEDS = int(os.environ.get("FLOWFABRIC_SLOT_SEEDS", "30"))


class Play:
    def __init__(self, world: World, chance: random.Random) -> None:
        self.world, self.chance = world, chance
        self.most = chance.choice([1, 1, 2])
        quota = KindQuota(max_running=self.most, per=chance.choice(["", "", "tenant"]))
        retries = RetryPolicy(max_retries=3, backoff=FixedBackoff(delay_ms=chance.choice([1, 700])))
        self.fields = {
            "policy": policy(quota=quota, retry_policy=retries),
            "input": payload('{"tenant":"a"}'),
        }
        self.runs: list[str] = []
        self.tasks: dict[str, tuple[Lease, int]] = {}
        """The tasks that may run, with the ends of their leases."""
        self.reports: list[Callable[[], Awaitable[object]]] = []
        self.now_ms = 0

    async def create(self) -> None:
        self.runs.append(await self.world.create(**self.fields))

    async def create_flow(self) -> None:
        self.runs.append(await flow_id(self.world))
        await self.world.flow.create(
            flow_id=self.runs[-1], flow_kind="f", members=(member("a", **self.fields),)
        )

    async def wait(self, ms: int = 0) -> None:
        ms = ms or self.chance.choice([1, 600, 2_000, TTL_MS // 2])
        self.now_ms += ms
        await self.world.advance(ms)

    async def claim(self) -> bool:
        self.tasks = {key: task for key, task in self.tasks.items() if task[1] > self.now_ms}
        leases = await self.world.claim(max_tasks=self.chance.choice([1, 3]))
        for lease in leases:
            assert lease.execution_id not in [each.execution_id for each, _ in self.tasks.values()]
            self.tasks[lease.lease_id] = (lease, self.now_ms + TTL_MS)
            self.runs.append(lease.execution_id)
        assert len(self.tasks) <= self.most
        return bool(leases)

    async def operate(self) -> None:
        world, execution, soon_ms = self.world, self.world.execution, await self.world.backend.now_ms() + 500
        run = self.chance.choice([*[lease.execution_id for lease, _ in self.tasks.values()] * 3, *self.runs])
        moves = [
            *[partial(execution.cancel, run, source="operator_override")] * 2,
            *[partial(world.lease.revoke, run), partial(execution.replay, run)] * 2,
            partial(execution.complete, run, source="operator_override"),
            partial(execution.set_deadline, run, deadline_at_ms=soon_ms),
            partial(world.flow.cancel, flow_id=run),
        ]
        await self.chance.choice(moves)()

    async def report(self) -> None:
        if not self.tasks:
            return
        world, (lease, _) = self.world, self.chance.choice([*self.tasks.values()])
        fail = partial(world.execution.fail, lease, failure_class="transient")
        delay = partial(world.execution.delay, lease, delay_until_ms=await world.backend.now_ms() + 500)
        stops = [fail, delay, partial(world.execution.complete, lease), partial(world.lease.release, lease)]
        self.reports.append(report := self.chance.choice([*stops, *[partial(fail, runs_on=True)] * 2]))
        if report in stops:
            del self.tasks[lease.lease_id]
        await report()

    async def repeat(self) -> None:
        if self.reports:
            await self.chance.choice(self.reports[-3:])()

    async def renew(self) -> None:
        for lease, _ in [*self.tasks.values()]:
            await self.world.lease.renew(lease)
            self.tasks[lease.lease_id] = (lease, self.now_ms + TTL_MS)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_slots_are_neither_shared_nor_lost(local: World, seed: int) -> None:
    play = Play(local, chance := random.Random(seed))
    moves = [play.create, play.create_flow, play.renew, *[play.claim, play.operate] * 5]
    moves += [play.wait, play.report, play.repeat] * 2
    await play.create()
    for _ in range(60):
        with suppress(Refused):
            await chance.choice(moves)()
    while play.tasks:
        with suppress(Refused):
            await local.lease.release(play.tasks.popitem()[1][0])
    await play.wait(3_000)
    await play.create()
    assert await play.claim()
