"""Random runs with several limits, claimed by unlike workers through two processes.

No limit is ever passed, and no run with room in all of its limits waits for more than a few seconds.
"""

from __future__ import annotations

import os
import random
from collections import defaultdict
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from flowfabric.backends.composed.limits import admission, gates, implied
from flowfabric.contract import limits
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.states import FailureClass
from tests.conformance.quota.killing import Process
from tests.conformance.quota.test_faults import claiming
from tests.conformance.world import World, command, payload, policy

SEEDS = int(os.environ.get("FLOWFABRIC_LIMIT_SEEDS", "8"))
WAITS_S, WINDOW_MS, ESTIMATE = 8, 5_000, 10
LANES = ("default", "side")
OWN: dict[str, dict[str, Any]] = {
    "capped": {"quota": KindQuota(max_running=2)},
    "tenant": {"quota": KindQuota(max_running=1, per="tenant")},
    "shared": {"quota_ids": ("shared",)},
    "both": {"quota": KindQuota(max_running=1, per="tenant"), "quota_ids": ("shared", "rate")},
    "paid": {"budget_ids": ("budget",), "estimate": {"tokens": ESTIMATE}},
    "dear": {"budget_ids": ("budget",), "estimate": {"tokens": 2 * ESTIMATE}},
    "free": {},
}


class Run(NamedTuple):
    kind: str
    lane: str
    limits: tuple[str, ...]


class Play:
    def __init__(self, world: World, seed: int) -> None:
        self.world, self.chance = world, random.Random(seed)
        self.processes = [world.backend, Process(world.backend)]
        self.kinds = self.chance.sample([*OWN], self.chance.randint(2, len(OWN)))
        self.most = defaultdict(lambda: 1, {"kind:capped": 2, "shared": 2, "budget": 2, "rate": 2})
        self.runs: dict[str, Run] = {}
        self.waiting: list[str] = []
        self.leases: dict[str, Any] = {}
        self.starts: list[int] = []
        self.implied = self.chance.sample(["lane:default", "namespace"], self.chance.choice([0, 0, 1, 2]))

    async def set_up(self) -> None:
        self.most |= {"lane:default": 2, "namespace": 3}
        for name in ("shared", "extra", *self.implied):
            await self.world.quota.create(quota_id=name, max_running=self.most[name])
        await self.world.quota.create(quota_id="rate", max_starts=self.most["rate"], window_ms=WINDOW_MS)
        await self.world.budget.create(budget_id="budget", hard={"tokens": self.most["budget"] * ESTIMATE})
        for kind in self.kinds:
            await self.world.publish(policy(**OWN[kind]), kind)

    async def create(self) -> None:
        kind, lane, tenant = (self.chance.choice(each) for each in (self.kinds, LANES, "ab"))
        fields = dict(OWN[kind])
        extra = self.chance.choice([(), (), (), ("extra",), ("shared",), ("rate",), ("extra", "shared")])
        if names := tuple(dict.fromkeys(fields.get("quota_ids", ()) + extra)):
            fields["quota_ids"] = names
        if (
            kind == "free" and self.chance.random() < 0.3
        ):  # a budget that its task does not have: it waits in line
            fields |= OWN["paid"]
        own = [f"kind:{kind}" + tenant * bool(fields["quota"].per)] if "quota" in fields else []
        own += [name for name in self.implied if name in ("namespace", f"lane:{lane}")]
        run = await self.world.create(
            kind=kind,
            lane=lane,
            input=payload(f'{{"tenant":"{tenant}"}}'),
            policy=policy(**fields),
            priority=self.chance.choice([0, 0, 5]),
        )
        self.runs[run] = Run(kind, lane, (*own, *names, *fields.get("budget_ids", ())))
        self.waiting.append(run)

    def has_room(self, run: str) -> bool:
        def share(each: str, name: str) -> int:
            return (name in self.runs[each].limits) * (
                1 + ((name, self.runs[each].kind) == ("budget", "dear"))
            )

        def used(name: str) -> int:
            if name == "rate":
                return sum(at > self.world.now_ms - WINDOW_MS for at in self.starts)
            return sum(share(each, name) for each in self.leases)

        return all(used(name) + share(run, name) <= self.most[name] for name in self.runs[run].limits)

    def has_spare_room(self, run: str) -> bool:
        """A run from a line keeps its slot while it waits for other limits."""
        stuck = [self.runs[each].limits for each in self.waiting if not self.has_room(each)]
        kept = {name for names in stuck if len(names) > 1 for name in names}
        return self.has_room(run) and kept.isdisjoint(self.runs[run].limits)

    async def claim(self, **reach: Any) -> None:
        most = self.chance.choice([1, 1, 2, 9])
        claim = claiming(max_tasks=most, lease_ttl_ms=limits.LEASE_TTL_MAX_MS, **reach)
        process = self.chance.choice(self.processes)
        for lease in (await process.lease.claim(claim)).leases:
            run = lease.execution_id
            assert self.has_room(run), self.runs[run]
            self.waiting.remove(run)
            self.leases[run] = lease
            self.starts += [self.world.now_ms] * ("rate" in self.runs[run].limits)

    async def claim_some(self) -> None:
        kinds = self.chance.sample(self.kinds, self.chance.randint(1, len(self.kinds)))
        await self.claim(kinds=tuple(kinds), lanes=self.chance.choice([LANES, LANES[:1], LANES[1:]]))

    async def end(self) -> None:
        if not self.leases:
            return
        lease = self.leases.pop(self.chance.choice([*self.leases]))
        process = self.chance.choice(self.processes)
        how = self.chance.choice(["complete", "complete", "fail", "delay"])
        fields = {"fail": {"failure_class": FailureClass.PERMANENT}, "delay": {"delay_until_ms": 0}}
        await getattr(process.execution, how)(command(f"execution.{how}", lease, **fields.get(how, {})))
        self.waiting += [lease.execution_id] * (how == "delay")

    async def meddle(self) -> None:
        if not self.waiting:
            return
        run = self.chance.choice(self.waiting)
        if self.chance.random() < 0.5:
            await self.world.execution.cancel(run, source="operator_override")
            self.waiting.remove(run)
        else:
            await self.world.execution.change_priority(run, priority=self.chance.randint(0, 9))

    async def change(self) -> None:
        name = self.chance.choice(["shared", "extra", "budget", *self.implied])
        most = self.most[name] = self.chance.randint(1 + (name == "budget"), 4)
        if name == "budget":
            await self.world.budget.change(budget_id=name, hard={"tokens": most * ESTIMATE})
        else:
            await self.world.quota.change(quota_id=name, max_running=most)

    async def tick(self) -> None:
        await self.world.advance(1_000)

    async def serve_all(self) -> None:
        """Have a worker for each task claim for a while."""
        overdue = set(self.waiting)
        for _ in range(WAITS_S):
            for kind in self.kinds:
                await self.claim(kinds=(kind,), lanes=LANES)
            overdue = {run for run in overdue if run in self.waiting and self.has_spare_room(run)}
            if not overdue:
                return
            await self.tick()
        raise AssertionError([(self.runs[run], (await self.world.describe(run)).waiting) for run in overdue])


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_limits_hold_and_waste_no_room(
    local: World, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for module in (admission, gates, implied):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: local.now_ms / 1_000))
    play = Play(local, seed)
    await play.set_up()
    acts = {play.create: 5, play.claim_some: 6, play.end: 4, play.meddle: 1, play.change: 1, play.tick: 1}
    acts[play.serve_all] = 1
    for act in play.chance.choices([*acts], [*acts.values()], k=80):
        await act()
    while play.waiting or play.leases:
        await play.serve_all()
        await (play.end() if play.leases else play.tick())
    assert not (await local.backend.maintenance.fsck()).findings
