"""After an outage holders have time to come back: what counts as one, and that nobody takes over meanwhile."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from flowfabric.backends import connect
from flowfabric.backends.clock import ManualClock
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, DueBatch
from flowfabric.contract.errors import ResourceExhausted, Unavailable
from flowfabric.engine import outages
from flowfabric.engine.outages import Outages
from flowfabric.engine.timers import FailureTracker, serve_due
from tests.conformance.world import START_MS, TTL_MS, World


class Wall:
    """The time of day."""

    def __init__(self) -> None:
        self.now_s = 1_000.0

    def time(self) -> float:
        return self.now_s


@pytest.fixture
def wall(monkeypatch: pytest.MonkeyPatch) -> Wall:
    clock = Wall()
    monkeypatch.setattr(outages, "time", clock)
    return clock


@pytest.fixture
async def world() -> AsyncIterator[World]:
    clock = ManualClock(start_ms=START_MS)
    backend = await connect("sqlite:///:memory:", clock=clock)
    yield World(backend, clock)
    await backend.close()


def look(now_ms: int, next_ms: int | None = None, **more: Any) -> DueBatch:
    return DueBatch(now_ms=now_ms, due=(), next_due_at_ms=next_ms, **more)


BEGINNINGS: dict[str, Callable[[Outages, Wall], None]] = {
    "the store does not answer": lambda found, wall: found.begin(),
    "part of the store does not answer": lambda found, wall: found.note_batch(look(1, is_partial=True)),
}


@pytest.mark.parametrize("begin", BEGINNINGS.values(), ids=BEGINNINGS)
def test_an_outage_ends_at_the_next_look(begin: Callable[[Outages, Wall], None], wall: Wall) -> None:
    """The end is on the store's clock, and forgotten once every holder had its time."""
    found = Outages(is_under_way=False)
    found.note_batch(look(0))
    assert found.ended_at_ms is None
    begin(found, wall)
    found.note_batch(look(50_000))
    assert found.ended_at_ms == 50_000
    found.note_batch(look(50_000 + limits.COMING_BACK_MS - 1))
    assert found.ended_at_ms == 50_000
    found.note_batch(look(50_000 + limits.COMING_BACK_MS))
    assert found.ended_at_ms is None


@pytest.mark.parametrize(("slept_s", "ended_at_ms"), [(9.0, 9_000), (1.5, None), (0.01, None)])
def test_standing_still_is_an_outage(wall: Wall, slept_s: float, ended_at_ms: int | None) -> None:
    """A look that is late by the time of day is one; a clock that a test moved is none."""
    found = Outages(is_under_way=False)
    found.note_batch(look(0, 1_000))
    wall.now_s += slept_s
    found.note_batch(look(9_000))
    assert found.ended_at_ms == ended_at_ms


@pytest.mark.parametrize("error", [Unavailable("gone"), ResourceExhausted("full")])
@pytest.mark.parametrize("broken", ["read_due", "expire"])
async def test_nobody_takes_over_at_once(
    world: World, monkeypatch: pytest.MonkeyPatch, broken: str, error: Exception
) -> None:
    """A lease that ran out while the store gave no service lives on, and its holder can end its work."""
    backend: Backend = world.backend
    lease = await world.leased()
    found, tracker = Outages(is_under_way=False), FailureTracker()

    async def fail(*_: object) -> None:
        raise error

    world.clock.advance(TTL_MS)
    with monkeypatch.context() as patched:
        patched.setattr(backend.timers if broken == "read_due" else backend.lease, broken, fail)
        if broken == "read_due":
            with pytest.raises(type(error)):
                await serve_due(backend, tracker, found, limit=9)
        else:
            await serve_due(backend, tracker, found, limit=9)
    world.clock.advance(5 * TTL_MS)
    await serve_due(backend, tracker, found, limit=9)
    assert await world.claim("other") == ()
    world.clock.advance(TTL_MS - 1)
    await serve_due(backend, tracker, found, limit=9)
    assert await world.claim("other") == ()
    await world.execution.complete(lease)


async def test_who_does_not_come_back_is_replaced(world: World) -> None:
    """After its time the work of a holder that died in the outage is taken over."""
    await world.leased()
    world.clock.advance(5 * TTL_MS)
    found, tracker = Outages(is_under_way=True), FailureTracker()
    await serve_due(world.backend, tracker, found, limit=9)
    assert await world.claim("other") == ()
    world.clock.advance(TTL_MS)
    await serve_due(world.backend, tracker, found, limit=9)
    assert (await world.claim_one("other")).attempt_index == 1
