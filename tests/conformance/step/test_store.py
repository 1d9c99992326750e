"""step.store: finished parts of a handler are kept."""

from __future__ import annotations

import pytest

from flowfabric.contract import limits
from flowfabric.contract.errors import InvalidInput, JournalFull, LeaseExpired, StepConflict
from flowfabric.contract.step import StepDone
from tests.conformance.world import TTL_MS, World, payload, retrying


def step(name: str, text: str = "1", **fields: object) -> StepDone:
    """Make a finished step."""
    return StepDone(name=name, payload=payload(text), **fields)


async def test_several_at_once(world: World) -> None:
    """Steps are kept in the order given; the same again changes nothing, another outcome is refused."""
    lease = await world.leased()
    assert (await world.step.store(lease, steps=(step("a"), step("b", "[2]")))).steps == 2
    assert (await world.step.store(lease, steps=(step("b", "[2]"), step("c")))).steps == 3
    await world.refused(StepConflict, world.step.store(lease, steps=(step("d"), step("a", "9"))))
    found = (await world.step.list(lease.execution_id)).steps
    assert [(each.name, each.number, each.payload.data) for each in found] == [
        ("a", 1, b"1"),
        ("b", 2, b"[2]"),
        ("c", 3, b"1"),
    ]


async def test_only_under_a_live_lease(world: World) -> None:
    """Who has lost the lease keeps nothing more."""
    lease = await world.leased()
    await world.advance(TTL_MS)
    with pytest.raises(LeaseExpired):
        await world.step.store(lease, steps=(step("a"),))
    assert (await world.step.list(lease.execution_id)).steps == ()


async def test_bounds(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """What a run keeps is bounded, in number and in bytes."""
    lease = await world.leased()
    await world.refused(InvalidInput, world.step.store(lease, steps=()))
    await world.refused(InvalidInput, world.step.store(lease, steps=(step(""),)))
    large = step("a", "x" * (limits.STEP_BYTES_MAX + 1))
    await world.refused(InvalidInput, world.step.store(lease, steps=(large,)))
    monkeypatch.setattr(limits, "STEPS_MAX", 2)
    await world.step.store(lease, steps=(step("a"), step("b")))
    await world.refused(JournalFull, world.step.store(lease, steps=(step("c"),)))
    monkeypatch.setattr(limits, "STEPS_MAX", 9)
    monkeypatch.setattr(limits, "JOURNAL_BYTES_MAX", 10)
    await world.refused(JournalFull, world.step.store(lease, steps=(step("c", '"123456789"'),)))


async def test_forgotten_steps_leave_their_room(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch may fail in many attempts. A copy of the request frees nothing more."""
    lease = await world.leased()
    monkeypatch.setattr(limits, "STEPS_MAX", 2)
    for _ in range(3):
        await world.step.store(lease, steps=(step("a"), step("b")))
        await world.step.store(lease, forget=("a", "b"))
        await world.step.store(lease, forget=("a", "b"))
    assert (await world.step.store(lease, steps=(step("a"), step("b")))).steps == 8
    await world.refused(JournalFull, world.step.store(lease, steps=(step("c"),)))
    assert not (await world.backend.maintenance.fsck()).findings


async def test_a_copy_counts_once_after_the_store_has_lost_a_step(world: World) -> None:
    """The first copy would bring the journal to the count that the second one names."""
    lease = await world.leased()
    for _ in range(3):
        assert (await world.step.store(lease, steps=(step("b"),), after=1)).steps == 2
    assert not (await world.backend.maintenance.fsck()).findings


async def test_a_delayed_copy_neither_revives_a_failure_nor_forgets_a_new_step(world: World) -> None:
    """A step that ends after the last failure is kept all the same."""
    lease, failure = await world.leased(policy=retrying(delay_ms=0)), StepDone(name="a", outcome="failed")
    await world.step.store(lease, steps=(failure,))
    await world.step.store(lease, forget=("a",), is_last=True)
    await world.step.store(lease, steps=(failure, step("b")))
    assert [each.name for each in (await world.step.list(lease.execution_id)).steps] == ["b"]
    await world.execution.fail(lease)
    lease = await world.claim_one()
    for _ in range(2):
        await world.step.store(lease, forget=("b",), after=2)
        assert (await world.step.store(lease, steps=(failure, step("b")))).steps == 4
