"""The input of a member stays the same from its first start to its end."""

from __future__ import annotations

import pytest

from flowfabric.contract.errors import ExecutionNotTerminal
from tests.conformance.flow.building import ids_of, member, run
from tests.conformance.world import World, payload

INPUT = payload('{"x":null}')


def last(*after):
    return member("last", *after, input=INPUT)


WIDE = [member(f"m{number}", "a") for number in range(70)]
TAKING = {
    "directly": ((member("a"), last("a>/x")), ()),
    "through joins": (
        (member("a"), member("j", "a", is_flow=True), member("k", "j", is_flow=True), last("k>/x")),
        (),
    ),
    "as a failure": (
        (member("a"), member("j", "a", is_flow=True, takes_failures=True), last("j>/x")),
        ("a",),
    ),
    "behind many dependents": ((member("a"), *WIDE, last("a>/x", *(each.name for each in WIDE))), ()),
}


@pytest.mark.parametrize(("members", "failing"), TAKING.values(), ids=TAKING)
async def test_rerun_waits_for_a_dependent_with_its_result(world: World, members, failing) -> None:
    """The refusal names the dependent and changes nothing."""
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    ids = await ids_of(world, flow)
    await run(world, failing=failing, most=sum(not each.is_flow for each in members) - 1)
    await world.advance(0)
    lease = await world.claim_one()
    before = await world.execution.read_context(ids["last"])

    refusal = await world.refused(ExecutionNotTerminal, world.execution.replay(ids["a"]))

    assert ids["last"] in refusal.message
    assert (await world.execution.read_context(ids["last"])).input == before.input
    await world.execution.complete(lease)
    await world.execution.replay(ids["a"])
    assert await run(world) == ["a"]


async def test_rerun_beside_a_dependent_without_its_result(world: World) -> None:
    """A dependency that only orders two members does not hold a rerun back."""
    members = (member("a"), member("b"), last("a", "b>/x"))
    ids = await ids_of(world, (await world.flow.create(flow_kind="f", members=members)).flow_id)
    await run(world, most=2)
    await world.advance(0)
    await world.claim_one()
    await world.execution.replay(ids["a"])
    assert await run(world) == ["a"]


@pytest.mark.parametrize("failures", [0, 1])
@pytest.mark.parametrize("edge", ["a>/x", "j>/x"])
async def test_a_block_outlasts_the_rerun_of_a_dependency(world: World, edge: str, failures: int) -> None:
    """Also when the dependent is skipped in between."""
    members = (member("a"), member("j", "a", is_flow=True), last(edge))
    ids = await ids_of(world, (await world.flow.create(flow_kind="f", members=members)).flow_id)
    await run(world, most=1)
    await world.advance(0)
    await world.execution.block(ids["last"])
    for failing in [*[["a"]] * failures, []]:
        await world.execution.replay(ids["a"])
        assert await run(world, failing=failing) == ["a"]
    await world.execution.unblock(ids["last"])
    assert await run(world) == ["last"]
