"""Members that take whatever becomes of others."""

from __future__ import annotations

import msgspec
import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidInput, PayloadTooLarge
from flowfabric.contract.limit import KindQuota
from flowfabric.contract.merged import Part, parts_in
from tests.conformance.flow.building import ids_of, member, run, state
from tests.conformance.world import World, payload, policy

FLOW = (
    member("a"),
    member("b"),
    member("c", "b"),
    member("all", "a", "b", "c", is_flow=True, takes_failures=True),
    member("last", "all>/parts", input=payload('{"parts":null}')),
)


async def test_failures_are_values(world: World) -> None:
    """They start when all have ended, and the flow does not fail for them; a replay does not run them again."""
    flow = (await world.flow.create(flow_kind="f", members=FLOW, answer="all")).flow_id
    assert sorted(await run(world, failing=("b", "last"))) == ["a", "b", "last"]
    assert await state(world, flow) == "failed"
    assert await run(world) == []
    await world.execution.replay(flow)
    lease = await world.claim_one()
    parts = msgspec.json.decode((await world.execution.read_context(lease.execution_id)).input.data)["parts"]
    assert parts[0] == {"value": "a"}
    assert [each["failed"]["state"] for each in parts[1:]] == ["failed", "skipped"]
    await world.execution.complete(lease)
    await world.advance(0)
    assert await state(world, flow) == "completed"
    assert msgspec.json.decode((await world.execution.read_result(flow)).result.data) == parts


async def test_too_large_together(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who asks for that hears whose results belong where, instead of a refusal."""
    caller = await world.leased()
    flow = (await world.flow.create(flow_kind="f", members=FLOW[:4], answer="all")).flow_id
    members = (member("a"), member("last", "a>/parts", input=payload('{"parts":null}')))
    await world.flow.call(caller, name="c", members=members)
    await run(world, failing=("last",))
    found = await ids_of(world, flow)
    (called,) = (await ids_of(world, caller.execution_id)).values()
    last = await ids_of(world, called)
    monkeypatch.setattr(limits, "MERGED_BYTES_MAX", 2)
    with pytest.raises(PayloadTooLarge):
        await world.execution.read_result(flow)
    with pytest.raises(PayloadTooLarge):
        await world.execution.read_context(last["last"])
    result = parts_in((await world.execution.read_result(flow, in_parts=True)).result)
    assert (bytes(result.document), result.parts) == (b"null", (Part(found["all"]),))
    result = parts_in((await world.execution.read_result(found["all"], in_parts=True)).result)
    wanted = [Part(found[name], f"/{at}", takes_failures=True) for at, name in enumerate("abc")]
    assert (bytes(result.document), [*result.parts]) == (b"[null,null,null]", wanted)
    context = parts_in((await world.execution.read_context(last["last"], in_parts=True)).input)
    assert (bytes(context.document), context.parts) == (b'{"parts":null}', (Part(last["a"], "/parts"),))


async def test_a_run_with_too_large_an_input(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It can be described with its limits, and claimed by a grant."""
    limited = policy(quota=KindQuota(max_running=1))
    members = (member("a"), member("last", "a>/parts", input=payload('{"parts":null}'), policy=limited))
    found = await ids_of(world, (await world.flow.create(flow_kind="f", members=members)).flow_id)
    await world.execution.complete(await world.claim_one(), result=payload('"a"'))
    await world.advance(0)
    monkeypatch.setattr(limits, "MERGED_BYTES_MAX", 2)
    assert (await world.execution.describe(found["last"])).public_state == "waiting"
    await world.grant(found["last"])
    lease = (await world.claim_granted(found["last"])).lease
    assert lease.input == payload('{"parts":null}')


async def test_one_that_runs_again_by_itself(world: World) -> None:
    """What takes its end waits for the new one, if it has not begun."""
    members = (*FLOW[:4], member("last", "all", not_before_ms=world.now_ms + 1_000))
    flow = (await world.flow.create(flow_kind="f", members=members)).flow_id
    await run(world, failing=("b",))
    found = await ids_of(world, flow)
    await world.execution.replay(found["b"])
    assert await run(world) == ["b", "c"]
    await world.advance(1_000)
    assert await run(world) == ["last"]
    outcomes = (await world.execution.read_result(found["all"])).result
    assert outcomes == payload('[{"value":"a"},{"value":"b"},{"value":"c"}]')


async def test_all_have_to_end(world: World) -> None:
    """Fewer cannot be needed."""
    members = (member("a"), member("b", "a", need=1, takes_failures=True))
    with pytest.raises(InvalidInput, match="takes failures"):
        await world.flow.create(flow_kind="f", members=members)
