"""Random nested workflows under random failures, cancels and reruns, checked against their graph."""

from __future__ import annotations

import json
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric.backends.deciding import Decider
from flowfabric.contract.errors import Refused
from flowfabric.contract.flow_graph import FlowMember, member_id
from flowfabric.contract.ids import mint_uuid
from flowfabric.contract.relations import CancellationPolicy, OnSatisfied
from flowfabric.contract.states import TERMINAL_STATES, FailureClass
from flowfabric.rules.absorbing import DEPENDENTS_MAX
from tests.conformance.flow.building import flow_id, member
from tests.conformance.world import World, payload
from tests.simulator import bounds

SEEDS = int(os.environ.get("FLOWFABRIC_WORKFLOW_SEEDS", "8"))
FORMER_FAILURES = (65, 86, 415, 854)
ROOT = ""


def draw(chance: random.Random, within: str = ROOT, depth: int = 0) -> list[FlowMember]:
    """Draw the members of a workflow, each after its dependencies and its own members. The last one is the answer."""
    found: list[FlowMember] = []
    own: list[str] = []
    count = chance.choice([1, 2, 3, 4, 6, 8, 30 if not depth else 2])
    for number in range(count):
        name = f"{within}.{number}"
        after = chance.sample(own, min(len(own), chance.choice([0, 0, 1, 2, 3, 28])))
        fields: dict[str, Any] = {"within": within}
        if len(after) > 1 and chance.random() < 0.5:
            fields |= {"need": chance.randint(1, len(after)), "on_satisfied": chance.choice([*OnSatisfied])}
        elif after and chance.random() < 0.2:
            fields["takes_failures"] = True
        shape = chance.choice(["task", "task", "task", "join", "workflow"])
        if shape == "workflow" and depth < 2:
            found += draw(chance, name, depth + 1)
            found.append(member(name, *after, is_flow=True, answer=found[-1].name, **fields))
        elif shape == "join" and after:
            found.append(member(name, *after, is_flow=True, **fields))
        else:
            empty = payload(json.dumps(dict.fromkeys(after)))
            found.append(member(name, *(f"{each}>/{each}" for each in after), input=empty, **fields))
        own.append(name)
    return found


class Play:
    def __init__(self, world: World, seed: int) -> None:
        self.world, self.chance = world, random.Random(seed)
        self.members = {each.name: each for each in draw(self.chance)}
        share = self.chance.choice([0, 0.1, 0.4])
        self.broken = {name for name in self.members if self.chance.random() < share}
        self.leases: list[Any] = []
        self.results: dict[str, str] = {}
        self.successes: Counter[str] = Counter()
        self.reruns: Counter[str] = Counter()
        """Of members and workflows that had succeeded."""

    async def create(self) -> None:
        members = [*self.members.values()]
        answer = members[-1].name
        if self.chance.random() < 0.5:
            self.chance.shuffle(members)
        flow = (await self.world.flow.create(flow_kind="f", members=tuple(members), answer=answer)).flow_id
        self.ids = {ROOT: flow} | {name: member_id(flow, name) for name in self.members}
        self.names = {each: name for name, each in self.ids.items()}

    async def create_step_by_step(self) -> None:
        """Build an open workflow of the outer members, as tasks. The first ones run before the edges are there."""
        outer = (each for each in self.members.values() if each.within == ROOT)
        self.members = {each.name: replace(each, is_flow=False, takes_failures=False) for each in outer}
        flow = await flow_id(self.world)
        await self.world.flow.create(flow_id=flow, flow_kind="f")
        self.ids = {ROOT: flow} | {name: member_id(flow, name) for name in self.members}
        self.names = {each: name for name, each in self.ids.items()}
        for name, each in self.members.items():
            empty = payload(json.dumps(dict.fromkeys(edge.name for edge in each.after)))
            until_ms = self.world.now_ms + 86_400_000 if each.after else None
            await self.world.create(execution_id=self.ids[name], input=empty, delay_until_ms=until_ms)
            await self.world.flow.add(flow_id=flow, execution_id=self.ids[name], name=name)
        for each in self.chance.sample([*self.members.values()], len(self.members)):
            own = {"flow_id": flow, "downstream_execution_id": self.ids[each.name]}
            if each.need:
                await self.world.edge.set_policy(**own, need=each.need, on_satisfied=OnSatisfied.LET_RUN)
            for edge in each.after:
                await self.world.edge.stage(
                    **own,
                    edge_id=mint_uuid(),
                    upstream_execution_id=self.ids[edge.name],
                    data_passing_ref=f"/{edge.name}",
                )
            if self.chance.random() < 0.5 and (self.leases or await self.claim()):
                await self.end_one()
        await self.world.flow.seal(flow_id=flow)

    async def state(self, name: str) -> str:
        return (await self.world.execution.read_info(self.ids[name])).public_state

    def can_succeed(self, name: str = ROOT) -> bool:
        """A workflow needs the members on which no other one depends."""
        inside = [each for each in self.members.values() if each.within == name]
        needed = {edge.name for each in inside for edge in each.after}
        good: set[str] = set()
        for each in inside:
            have = sum(edge.name in good for edge in each.after)
            starts = each.takes_failures or have >= (each.need or len(each.after))
            if starts and (self.can_succeed(each.name) if each.is_flow else each.name not in self.broken):
                good.add(each.name)
        return all(each.name in good for each in inside if each.name not in needed)

    async def claim(self) -> bool:
        leases = await self.world.claim(max_tasks=self.chance.choice([1, 3, 30]), lease_ttl_ms=300_000)
        for lease in leases:
            each = self.members[self.names[lease.execution_id]]
            got = json.loads((await self.world.execution.read_context(lease.execution_id)).input.data)
            for edge in each.after if each.takes_failures else ():
                assert await self.state(edge.name) in TERMINAL_STATES
            if not each.need and not each.takes_failures:
                for edge in each.after:
                    assert await self.state(edge.name) == "completed"
                    assert self.members[edge.name].is_flow or got[edge.name] == self.results[edge.name]
        self.leases += leases
        return bool(leases)

    async def end_one(self) -> None:
        lease = self.leases.pop(self.chance.randrange(len(self.leases)))
        name = self.names[lease.execution_id]
        with suppress(Refused):  # it was cancelled
            if name in self.broken:
                await self.world.execution.fail(lease, failure_class=FailureClass.PERMANENT)
                return
            result = f"{name} #{self.successes[name]}"
            await self.world.execution.complete(lease, result=payload(json.dumps(result)))
            self.results[name] = result
            self.successes[name] += 1
            assert self.successes[name] <= 1 + self.reruns[name]

    async def disturb(self) -> None:
        name = self.chance.choice([ROOT, self.chance.choice([*self.members])])
        how, state = self.chance.choice(["cancel", "rerun", "rerun"]), await self.state(name)
        with suppress(Refused):
            if how == "rerun":
                await self.world.execution.replay(self.ids[name])
                self.reruns[name] += state == "completed"
            elif name == ROOT or self.members[name].is_flow:
                how = self.chance.choice([*CancellationPolicy])
                await self.world.flow.cancel(flow_id=self.ids[name], cancellation_policy=how)
            else:
                await self.world.execution.cancel(self.ids[name], source="operator_override")

    async def play(self, disturbances: int = 0) -> str:
        """Run the workflow to its end, and return its state."""
        while True:
            if disturbances and self.chance.random() < 0.2:
                await self.disturb()
                disturbances -= 1
            elif self.leases and self.chance.random() < 0.6:
                await self.end_one()
            elif not await self.claim() and not self.leases:
                await self.world.advance(1)
                if not await self.claim() and not disturbances:
                    break
        states = {name: await self.state(name) for name in self.ids}
        assert set(states.values()) <= TERMINAL_STATES
        assert not (await self.world.backend.maintenance.fsck()).findings
        return states[ROOT]


@pytest.mark.parametrize("seed", sorted({*range(SEEDS), *FORMER_FAILURES}))
async def test_a_rerun_finishes_it_and_repeats_no_success(world: World, seed: int, monkeypatch) -> None:
    if seed % 3:
        bounds.lower(["decisions", "parts"], monkeypatch.setattr)
        # A decision needs room for the dependents that `absorbing` looks at.
        monkeypatch.setattr(Decider.together, "__defaults__", ((), 2 * DEPENDENTS_MAX))
    play = Play(world, seed)
    await (play.create() if seed % 4 else play.create_step_by_step())
    disturbances = play.chance.choice([0, 1, 2, 4, 8])
    state = await play.play(disturbances)
    if not disturbances:
        assert state == ("completed" if play.can_succeed() else "failed")
    if state != "completed":
        play.broken.clear()
        await world.execution.replay(play.ids[ROOT])
        assert await play.play() == "completed"
    await world.execution.read_result(play.ids[ROOT])
