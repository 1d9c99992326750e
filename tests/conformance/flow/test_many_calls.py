"""A caller of many goes on with exactly the end that makes its condition true, and most ends do not judge that."""

from __future__ import annotations

import random

import pytest

from flowfabric.contract.conditions import AllOf, AnyOf, Count, SignalFacts, Single, holds
from flowfabric.contract.states import FailureClass
from flowfabric.rules import ringing
from tests.conformance.flow.building import member
from tests.conformance.world import World

CALLS = 8


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ringing, "FEW_CALLS", 0)


async def call_many(world: World):
    """Return a caller, and the leases of its calls by their waitpoints."""
    caller, children = await world.leased(), {}
    for number in range(CALLS):
        called = await world.flow.call(caller, name=f"c{number}", members=(member("c"),))
        children[called.waitpoint] = await world.claim_one()
    return caller, children


def draw(chance: random.Random, keys: list[str], depth: int = 0):
    some = tuple(chance.sample(keys, chance.randint(1, len(keys))))
    match chance.choice(["count", "count", "count", "single", *["any", "any", "all"] * (depth < 2)]):
        case "count":
            name = chance.choice([None, None, "success", "failed"])
            return Count(n=chance.randint(1, len(some)), distinct="waitpoints", waitpoints=some, name=name)
        case "single":
            return Single(waitpoint=chance.choice([some[0], "answer"]))
        case way:
            members = tuple(draw(chance, keys, depth + 1) for _ in range(2))
            return AnyOf(members=members) if way == "any" else AllOf(members=members)


@pytest.mark.parametrize("seed", range(12))
async def test_any_condition_and_order(world: World, seed: int) -> None:
    """Also over several suspensions, and with ends while the caller runs."""
    chance, seen, condition = random.Random(seed), [], None
    caller, children = await call_many(world)
    keys = chance.sample([*children], CALLS)
    for at, key in enumerate(keys):
        if condition is None and chance.random() < 0.7:
            condition = draw(chance, keys[at:])
            await world.suspension.suspend(caller, condition=condition)
        if has_failed := chance.random() < 0.15:
            await world.execution.fail(children[key], failure_class=FailureClass.PERMANENT)
        else:
            await world.execution.complete(children[key])
        await world.advance(0)
        seen.append(SignalFacts(key, key, "failed" if has_failed else "success", "flow"))
        if condition is not None:
            assert (await world.state(caller.execution_id) != "suspended") == holds(condition, seen), (
                condition
            )
            if holds(condition, seen):
                caller, condition = await world.claim_one(), None
    assert len((await world.signal.list(caller.execution_id)).signals) == CALLS


async def test_only_the_first_and_the_last_end_judge(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    caller, children = await call_many(world)
    judged, find = set(), ringing.waitpoint_at
    monkeypatch.setattr(ringing, "waitpoint_at", lambda loaded, key: judged.add(key) or find(loaded, key))
    await world.suspension.suspend(caller, condition=Count(n=CALLS, waitpoints=tuple(children)))
    for child in children.values():
        await world.execution.complete(child)
        await world.advance(0)
    assert judged == {min(children), max(children)}
    assert (await world.claim_one()).execution_id == caller.execution_id
