"""step.list: all that a run keeps, in one call."""

from __future__ import annotations

from msgspec.structs import replace

from flowfabric.contract.step import ModelUse, StepDone
from tests.conformance.world import World, payload, retrying


async def test_what_a_run_keeps(world: World) -> None:
    """Steps, waitpoints and signals survive retries and the replay of a failed run, but not that of a success."""
    lease = await world.leased(policy=retrying(max_retries=1, delay_ms=0))
    await world.step.store(lease, steps=(StepDone(name="a", outcome="failed", started_at_ms=5),))
    made = await world.suspension.create_waitpoint(lease, key="w")
    await world.signal.deliver(waitpoint_token=made.token, payload=payload("7"))
    before = await world.step.list(lease.execution_id)
    assert [(each.name, each.outcome, each.started_at_ms) for each in before.steps] == [("a", "failed", 5)]
    assert [each.key for each in before.waitpoints] == ["w"]
    assert [each.payload.data for each in before.signals] == [b"7"]
    await world.execution.fail(lease)
    await world.execution.fail(await world.claim_one())
    await world.execution.replay(lease.execution_id)
    assert not before.was_rerun
    assert await world.step.list(lease.execution_id) == replace(before, was_rerun=True)
    world.clock.advance(1)
    await world.execution.complete(await world.claim_one())
    await world.execution.replay(lease.execution_id)
    found = await world.step.list(lease.execution_id)
    assert (found.steps, found.waitpoints, found.signals) == ((), (), ())


async def test_steps_without_what_they_returned(world: World) -> None:
    """A list without payloads says how large they are, and one step is read with its own."""
    lease = await world.leased()
    told = payload('{"model": "large", "usage": {"prompt_tokens": 5, "total_tokens": 7}}')
    await world.step.store(lease, steps=(StepDone(name="a", payload=told), StepDone(name="b")))
    await world.suspension.create_waitpoint(lease, key="w")
    brief = await world.step.list(lease.execution_id, payloads=False)
    assert [(step.name, step.payload, step.payload_bytes) for step in brief.steps] == [
        ("a", payload("null"), len(told.data)),
        ("b", payload("null"), 4),
    ]
    assert len(brief.waitpoints) == 1
    a, b = brief.steps
    assert a.model == ModelUse(model="large", calls=1, input_tokens=5, output_tokens=2)
    assert b.model is None
    one = await world.step.list(lease.execution_id, name="a")
    assert [(step.name, step.payload) for step in one.steps] == [("a", told)]
    assert one.waitpoints == ()
    assert (await world.step.list(lease.execution_id, name="c")).steps == ()
