"""Finding what somebody should be told of."""

from __future__ import annotations

import pytest

from flowfabric.backends.composed import notice
from flowfabric.contract.conditions import Single
from tests.conformance.execution.test_causes import fail
from tests.conformance.world import World

HOUR_MS = 3_600_000


async def told(world: World) -> list[tuple[str, int]]:
    """Look, and return what is new."""
    found = await notice.look(world.backend, HOUR_MS, HOUR_MS)
    return [(each.type, each.count) for _, each in found]


async def test_failing_more_than_usual(world: World) -> None:
    """Five failures of one cause in a quarter of an hour are told once; a task that always fails so often is not."""
    for _ in range(4):
        await fail(world, "charge", "card was declined")
    assert await told(world) == []
    await fail(world, "charge", "card was declined")
    assert await told(world) == [("work.failing", 5)]
    assert await told(world) == []


async def test_failing_as_usual(world: World) -> None:
    """What is usual follows from the last day."""
    for _ in range(23):
        for _ in range(8):
            await fail(world, "flaky", "away")
        world.clock.advance(HOUR_MS)
    for _ in range(5):
        await fail(world, "flaky", "away")
    assert await told(world) == []


async def test_an_approval_behind_other_waits(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older runs that wait for a signal hide no approval, and each namespace gets its own notice."""
    monkeypatch.setattr(notice, "WAITS_AT_ONCE", 2)
    waits = [("default", "other", "signal")] * 3 + [("default", "k", "signal")] * 5
    for namespace, kind, reason in (*waits, ("default", "k", "approval"), ("shop", "k", "approval")):
        await world.create(namespace=namespace, kind=kind)
        lease = await world.claim_one(namespace=namespace)
        await world.suspension.suspend(lease, condition=Single(waitpoint="a"), reason=f"waiting_for_{reason}")
        world.clock.advance(1)
    assert await told(world) == []
    world.clock.advance(HOUR_MS)
    found = await notice.look(world.backend, HOUR_MS, HOUR_MS)
    assert [(each.type, each.namespace, each.kinds, each.count) for _, each in found] == [
        ("people.waiting", namespace, ("k",), 1) for namespace in ("default", "shop")
    ]


async def test_a_run_is_stuck_only_since_it_could_start(world: World) -> None:
    """A run that wakes after days, in the short gap of a deploy, is no reason for a notice."""
    await world.create()
    lease = await world.claim_one()
    await world.suspension.suspend(lease, condition=Single(waitpoint="a"))
    world.clock.advance(48 * HOUR_MS)
    await world.signal.send(lease.execution_id, key="a")
    assert await told(world) == []
    world.clock.advance(HOUR_MS)
    assert await told(world) == [("work.stuck", 1)]


async def test_the_text_of_an_exception_can_stay_out(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server logs each notice, and sends it to another service."""
    monkeypatch.setenv("FLOWFABRIC_EXCEPTION_TEXTS", "off")
    for _ in range(5):
        await fail(world, "charge", "Erna has moved")
    ((_, found),) = await notice.look(world.backend, HOUR_MS, HOUR_MS)
    assert "charge" in found.message and "Erna" not in found.message
