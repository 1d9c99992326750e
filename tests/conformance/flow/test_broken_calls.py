"""Calls break off at random commits, and time, deploys and operators act on the runs that are left."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from flowfabric.contract import limits
from flowfabric.contract.errors import FlowAlreadyTerminal, Refused
from flowfabric.contract.flow_graph import FlowMember
from flowfabric.contract.states import FailureClass, PublicState
from tests.conformance.flow.breaking import BREAK, after_commit, die
from tests.conformance.flow.building import member, run
from tests.conformance.world import World, payload, policy

SHAPES = [
    (member("a"),),
    (member("a"), member("last", "a")),
    (*map(member, "abc"), member("last", *"abc")),
    (member("last", "join"), member("join", *"ab", is_flow=True), *map(member, "ab")),
]


def deploy(rng: random.Random) -> tuple[FlowMember, ...]:
    changes = {"input": payload(rng.choice("112")), "policy": policy(retention_ms=rng.choice([1_000, None]))}
    return tuple(each if each.is_flow else replace(each, **changes) for each in rng.choice(SHAPES))


async def meddle(world: World, rng: random.Random, spared: set[str]) -> None:
    runs = world.execution
    found = [each for each in (await runs.list()).executions if each.execution_id not in spared]
    found.sort(key=lambda each: (each.created_at_ms, each.kind))
    for each in rng.choices(found, k=rng.randrange(4)) if found else ():
        operation, fields = rng.choice(
            [
                (runs.cancel, {"source": "operator_override"}),
                (runs.replay, {}),
                (runs.change_priority, {"priority": 0}),
                (runs.unblock, {}),
                (runs.set_deadline, {"deadline_at_ms": None}),
            ]
        )
        with suppress(Refused):
            await operation(each.execution_id, **fields)
    await world.advance(rng.choice([1, 1, 2_000, limits.FLOW_WRITTEN_WITHIN_MS]))


@pytest.mark.parametrize("seed", range(24))
async def test_a_rerun_completes_the_call(world: World, monkeypatch, seed: int) -> None:
    """Each task runs once, and after its upstreams. One rerun may go to a cancel that still holds."""
    rng = random.Random(seed)
    caller, members = await world.leased(), deploy(rng)
    spared = {
        caller.execution_id,
        (await world.flow.call(caller, name="before", members=(member("z"),))).child_id,
    }
    await run(world)

    async def rerun():
        await world.execution.fail(caller, failure_class=FailureClass.PERMANENT)
        await world.advance(1)
        await world.execution.replay(caller.execution_id)
        return await world.claim_one()

    for _ in range(rng.randint(1, 3)):
        with monkeypatch.context() as patched, pytest.raises((BREAK, FlowAlreadyTerminal)):
            commits = rng.randint(1, 1 if len(members) == 1 else 2 + len(members) // 2)
            after_commit(patched, commits, die)
            await world.flow.call(caller, name="c", members=members)
        await world.lease.release(caller)
        for _ in range(rng.randint(1, 2)):
            await meddle(world, rng, spared)
        (caller,) = await world.claim()
        members = rng.choice([members, deploy(rng)])
    ran, called = [], None
    for _ in range(2):
        with suppress(FlowAlreadyTerminal):
            called = await world.flow.call(caller, name="c", members=members)
        ran += await run(world)
        caller = await rerun()
    assert await world.state(called.child_id) is PublicState.COMPLETED
    assert len(ran) == len(set(ran)) == sum(not each.is_flow for each in members)
    assert ran[-1] in ("c", "last")
