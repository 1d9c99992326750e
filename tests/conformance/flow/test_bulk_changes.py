"""Bulk changes of calls and members depend on the runs above them."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import FailureHandled
from flowfabric.contract.execution_lists import ExecutionList, is_listed
from flowfabric.contract.relations import FLOW_LANE, OnSatisfied
from flowfabric.contract.states import FailureClass, PublicState
from flowfabric.rules.view import View
from tests.conformance.flow.building import flow_id, member, opened, run
from tests.conformance.world import World


@pytest.mark.parametrize("depth", [0, limits.FLOW_DEPTH_MAX - 2])
@pytest.mark.parametrize("above", ["race", "call"])
async def test_a_handled_failure_is_rerun_only_by_its_id(world: World, above: str, depth: int) -> None:
    names = [*(f"flow{level}" for level in range(depth)), "task"]
    members = [
        member(name, within=outer, is_flow=name != "task")
        for outer, name in zip(["", *names], names, strict=False)
    ]
    if above == "call":
        await world.flow.call(await world.leased(), name="task", members=tuple(members))
    else:
        race = member("race", names[0], "winner", is_flow=True, need=1, on_satisfied=OnSatisfied.LET_RUN)
        await world.flow.create(
            flow_id=await flow_id(world), flow_kind="f", members=(*members, member("winner"), race)
        )
    await run(world, failing=("task",))
    changed = await world.execution.change_many(action="replay", state=PublicState.FAILED)
    assert (changed.changed, [*changed.refused]) == (0, ["failure_handled"])
    assert await run(world) == []
    failed = await world.execution.list(state=PublicState.FAILED, lane="default")
    with pytest.raises(FailureHandled):
        await world.execution.replay(failed.executions[0].execution_id, unless_handled=True)
    await world.execution.replay(failed.executions[0].execution_id)
    assert await run(world) == ["task"]


@pytest.mark.parametrize(
    ("filters", "state"), [({"lane": "default"}, "cancelled"), ({"kind": "k"}, "active")]
)
async def test_a_cancel_takes_a_caller_only_if_it_matches(world: World, filters, state: str) -> None:
    await world.create(kind="caller")
    caller = await world.claim_one()
    await world.advance(1_000)
    await world.flow.call(caller, name="map", members=(member("a"), member("b")))
    changed = await world.execution.change_many(action="cancel", limit=1, **filters)
    assert (changed.changed, changed.refused) == (1 + (state == "cancelled"), {})
    assert (await world.execution.read_info(caller.execution_id)).public_state == state


async def test_callers_match_as_in_the_lists_of_stores(world: World) -> None:
    for category in ("bank", ""):
        await world.execution.fail(
            await world.leased(), failure_class=FailureClass.PERMANENT, category=category
        )
    await world.flow.call(await world.leased(), name="map", members=(member("a"), member("b")))
    await world.advance(1_000)
    await world.create(
        namespace="other", lane="side", creator="anna", tags={"shop.city": "Ulm", "shop.note": ""}
    )
    runs = [each for lane in (None, FLOW_LANE) for each in (await world.execution.list(lane=lane)).executions]
    times = [0, runs[0].created_at_ms, runs[0].created_at_ms + 1]
    filters = {
        "namespace": ["other", "default"],
        "lane": ["side", FLOW_LANE],
        "kind": ["k", "call"],
        "state": [PublicState.FAILED],
        "states": [(PublicState.FAILED, PublicState.WAITING)],
        "category": ["bank", "Bank", "b%", ""],
        "creator": ["anna", "Anna", "a%", ""],
        "tag": ["shop.city", "shop.city=Ulm", "shop.city=ulm", "shop.city=", "shop.note=", "shop.note"],
        "created_from_ms": times,
        "created_before_ms": times,
        "id_prefix": [each.execution_id[-36:-4] for each in runs],
    }
    assert {*ExecutionList.__struct_fields__} - {*filters} == {"order", "cursor", "limit"}
    for one in ({name: value} for name, values in filters.items() for value in values):
        listed = await world.pages("execution.list", "executions", **one)
        expected = {each.execution_id for each in runs if is_listed(ExecutionList(**one), each)}
        assert {each.execution_id for each in listed} == expected, one


async def test_in_a_circle_of_an_earlier_version(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    inner, made = await opened(world, "task")
    outer = inner[:-8] + "00000000"
    await world.flow.create(flow_id=outer, flow_kind="f")
    await world.flow.add(flow_id=outer, execution_id=inner)
    with monkeypatch.context() as earlier:
        parent = View.parent  # the check for circles alone asks for that of the inner one
        earlier.setattr(View, "parent", lambda view, run: None if run.id == inner else parent(view, run))
        await world.flow.add(flow_id=inner, execution_id=outer)
    for action, state in (("cancel", "cancelled"), ("replay", "waiting")):
        assert (await world.execution.change_many(action=action, lane="default")).changed == 1
        assert (await world.execution.read_info(made["task"])).public_state == state
