"""Fairness keys: inside a lane and priority, work of different keys takes turns."""

from __future__ import annotations

from typing import Any

from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import ExecutionId, Kind
from flowfabric.contract.lease import Lease
from flowfabric.contract.states import PublicState
from tests.conformance.world import World, payload, retrying


async def create(world: World, keys: str, **fields: Any) -> list[ExecutionId]:
    """Create an execution for each letter, which is its fairness key; a blank has none."""
    return [
        await world.create(input=payload(f'"{key}"'), fairness_key=key.strip() or None, **fields)
        for key in keys
    ]


async def claimed(world: World, most: int = 100) -> str:
    """Claim one after the other and return whose they were; what began together may come in any order."""
    found = ""
    while len(found) < most and (leases := await world.claim()):
        found += key_of(leases[0])
    return found


def key_of(lease: Lease) -> str:
    return lease.input.data.decode().strip('"')


def rounds(found: str, size: int) -> list[str]:
    """Return whose turns the rounds were."""
    return ["".join(sorted(found[at : at + size])) for at in range(0, len(found), size)]


async def test_keys_take_turns(world: World) -> None:
    """Who comes with little is not behind all that another key has waiting."""
    await create(world, "aaaaaa")
    await create(world, "bb")
    await create(world, "c")
    found = await claimed(world)
    assert (rounds(found[:3], 3), rounds(found[3:5], 2), found[5:]) == (["abc"], ["ab"], "aaaa")


async def test_a_batch_takes_turns_too(world: World) -> None:
    """What is created together stands in line as if it had been created one by one."""
    await world.execution.create_many(
        executions=tuple(
            ExecutionCreate(kind=Kind("k"), input=payload(f'"{key}"'), fairness_key=key) for key in "aaaab"
        )
    )
    found = await claimed(world)
    assert (rounds(found[:2], 2), found[2:]) == (["ab"], "aaa")


async def test_weight_gives_more_turns(world: World) -> None:
    """A key of weight 2 gets two turns for one of another key."""
    await create(world, "aaaa")
    await create(world, "bbbbbbbb", weight=2.0)
    found = await claimed(world)
    # The first turns come at once.
    assert [part.count("a") for part in (found[:2], found[2:5], found[5:8], found[8:11])] == [1, 1, 1, 1]


async def test_who_waits_is_not_overtaken_by_newcomers(world: World) -> None:
    """However many keys come that have nothing waiting, the first to come are the first to go."""
    await create(world, "zzz")
    await create(world, "ab")
    found = ""
    for newcomer in "cdefgh":
        await create(world, newcomer)
        found += await claimed(world, 1)
    assert "a" in found and "b" in found and found.count("z") <= 2


async def test_work_without_a_key_keeps_its_age(world: World) -> None:
    """Nothing changes among executions without a key, whatever stands beside them."""
    plain: list[ExecutionId] = []
    for keys in ("a", "b", "aa"):
        plain.append(await world.create(input=payload('" "')))
        await create(world, keys)
        world.clock.advance(1_000)
    leases: list[Lease] = []
    while found := await world.claim():
        leases += found
    assert [lease.execution_id for lease in leases if key_of(lease) == " "] == plain


async def test_lanes_priorities_and_namespaces_have_lines_of_their_own(world: World) -> None:
    """What a key has waiting elsewhere does not hold it back."""
    await create(world, "aaaa")
    for fields in ({"priority": 5}, {"lane": "other"}, {"namespace": "other"}):
        await create(world, "bba", **fields)
    assert rounds(await claimed(world, 3), 2) == ["ab", "b"]
    elsewhere: tuple[dict[str, Any], ...] = ({"lanes": ("other",)}, {"namespace": "other"})
    for where in elsewhere:
        found = "".join([key_of(await world.claim_one(**where)) for _ in range(3)])
        assert rounds(found, 2) == ["ab", "b"]


async def test_everything_is_forgotten_when_nobody_waits(world: World) -> None:
    """A key that had much has no disadvantage once the line was empty."""
    await create(world, "aaaaaa")
    await claimed(world)
    await create(world, "bab")
    assert rounds(await claimed(world), 2) == ["ab", "b"]


async def test_delayed_work_stands_in_line_when_it_is_due(world: World) -> None:
    """Its place is behind what its key has waiting then, and with that of others."""
    await create(world, "ab", delay_until_ms=world.now_ms + 5_000)
    await create(world, "aaa")
    await world.advance(5_000)
    found = await claimed(world)
    assert (rounds(found[:2], 2), found[2:]) == (["ab"], "aaa")


async def test_a_retry_keeps_its_place(world: World) -> None:
    """It had its turn and comes before those who have not."""
    first, *_ = await create(world, "aaa", policy=retrying(delay_ms=1_000))
    await create(world, "bb")
    lease = await world.claim_one()
    if lease.execution_id != first:
        lease = await world.claim_one()
    await world.execution.fail(lease, failure_class="transient")
    await world.advance(1_000)
    assert (await world.claim_one()).execution_id == first


async def test_a_retry_is_not_behind_who_came_after_the_line_was_empty(world: World) -> None:
    """Places begin anew then, and its former one would be far behind them."""
    created = await create(world, "aaaaaaaa", policy=retrying(delay_ms=1_000))
    leases = [lease for _ in created for lease in await world.claim()]
    await world.execution.fail(leases[-1], failure_class="transient")
    await create(world, "bbbb")
    await world.advance(1_000)
    assert leases[-1].execution_id in {(await world.claim_one()).execution_id for _ in range(2)}


async def test_cancelled_work_gives_its_place_back(world: World) -> None:
    """A key is not held back by turns that it did not take."""
    await create(world, "bbbb")
    for execution_id in await create(world, "aaa"):
        await world.execution.cancel(execution_id, source="operator_override")
    await create(world, "a")
    assert "a" in await claimed(world, 2)


async def test_a_change_of_priority_is_a_change_of_line(world: World) -> None:
    """It stands in the other line as new work of its key does, and its former place is free."""
    *_, last = await create(world, "aaaa")
    await create(world, "bbb", priority=5)
    await world.execution.change_priority(last, priority=5)
    assert rounds(await claimed(world, 2), 2) == ["ab"]


async def test_a_replay_stands_behind_the_work_of_its_key(world: World) -> None:
    """Running something again takes a turn like anything new."""
    (done,) = await create(world, "a")
    await world.execution.complete(await world.claim_one())
    await create(world, "aab")
    await world.execution.replay(done)
    leases = [await world.claim_one() for _ in range(4)]
    assert leases[-1].execution_id == done


async def test_it_says_whose_turn_comes_first(world: World) -> None:
    """An execution shows its key and weight, and about how many of each other key will go before it."""
    await world.worker.register(worker_id="w", worker_instance="w-1", lanes=("default",))
    *_, last = await create(world, "aaaa", weight=0.5)
    seen = await world.describe(last)
    assert (seen.fairness_key, seen.weight, seen.public_state) == ("a", 0.5, PublicState.WAITING)
    assert seen.waiting is not None
    assert (seen.waiting.reason, seen.waiting.turns_ahead) == ("workers_busy", 6)
    assert "about 6 of each other key" in seen.waiting.message
    plain = await world.describe(await world.create())
    assert (plain.fairness_key, plain.weight) == (None, None)
    assert plain.waiting is not None and plain.waiting.turns_ahead is None


async def test_the_same_create_under_another_key_is_a_duplicate(world: World) -> None:
    """Whose turn it takes is not part of what is created."""
    first = await world.execution.create(kind="k", idempotency_key="key", fairness_key="a")
    again = await world.execution.create(kind="k", idempotency_key="key", fairness_key="b", weight=3.0)
    assert (again.execution_id, type(again).__name__) == (first.execution_id, "ExecutionDuplicate")
    assert (await world.describe(first.execution_id)).fairness_key == "a"


async def test_members_of_a_flow_stand_in_line_when_they_can_start(world: World) -> None:
    """Their places are behind what their key has waiting then, not from when the flow was created."""
    first = FlowMember(name="first", kind=Kind("k"), input=payload('"f"'), priority=5)
    then = FlowMember(
        name="then", kind=Kind("k"), input=payload('"t"'), after=(After("first"),), fairness_key="a"
    )
    await world.flow.create(flow_kind="f", members=(first, then))
    await create(world, "aab")
    await world.execution.complete(await world.claim_one())
    await world.advance(0)
    assert rounds((await claimed(world))[:2], 2) == ["ab"]


async def test_what_a_run_calls_takes_the_turns_of_its_key(world: World) -> None:
    """Unless it has a key of its own."""
    caller = await world.leased(fairness_key="a", weight=2.0)
    for name, key in (("c", None), ("d", "b")):
        member = FlowMember(name=name, kind=Kind("k"), fairness_key=key)
        called = await world.flow.call(caller, name=name, members=(member,))
        seen = await world.describe(called.child_id)
        assert (seen.fairness_key, seen.weight) == ((key, 1) if key else ("a", 2))


async def test_a_backlog_has_its_age(world: World) -> None:
    """The places of a key run ahead of the clock. The alert for a long wait must not count from them."""
    created_at_ms = world.now_ms
    await create(world, "aaaaaa")
    for _ in range(3):
        await world.advance(6_000)
        await world.execution.complete(await world.claim_one())
        assert [each.oldest_at_ms for each in (await world.execution.count()).counts] == [created_at_ms]


async def test_a_repeated_create_uses_no_turn(world: World, access: str) -> None:
    """A cluster gives the place before it finds the run."""
    first, _ = await create(world, "ab")
    for _ in range(0 if access.endswith("cluster") else 5):
        await create(world, "a", execution_id=first)
    await create(world, "abab")
    assert rounds(await claimed(world), 2) == ["ab"] * 3
