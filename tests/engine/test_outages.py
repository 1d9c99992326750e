"""After an outage holders have time to come back: what counts as one, and that nobody takes over meanwhile."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from itertools import chain, repeat
from typing import Any
from unittest.mock import DEFAULT, AsyncMock

import psycopg
import pytest
from starlette.applications import Starlette

from flowfabric.backends import connect
from flowfabric.backends.clock import ManualClock, SystemClock
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, DueBatch
from flowfabric.contract.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from flowfabric.engine import outages
from flowfabric.engine.outages import Outages
from flowfabric.engine.timers import FailureTracker, serve_due
from flowfabric.starlette import lifespan
from flowfabric.worker import App, Worker
from tests.clock import Clock
from tests.conformance.world import START_MS, TTL_MS, World
from tests.postgres import session as postgres
from tests.valkey import session as valkey
from tests.worker.rig import opened, until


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


@asynccontextmanager
async def lock_file(folder):
    url = f"sqlite:///{folder}/a.db"
    with closing(sqlite3.connect(folder / "a.db")) as other:
        yield url, partial(other.execute, "BEGIN IMMEDIATE"), other.commit


@asynccontextmanager
async def lock_table(_):
    with postgres.own_database() as url, psycopg.connect(url) as other:
        yield url, partial(other.execute, "LOCK ff.execution IN SHARE MODE"), other.commit


@pytest.mark.parametrize("locking", [lock_file, lock_table])
async def test_a_lock_on_writes_is_an_outage(locking, tmp_path, wall, monkeypatch) -> None:
    """Reads go on, so the timers are seen in time. The lock ends before any call has failed."""
    monkeypatch.setattr("flowfabric.engine.timers.ROUND_S", 0.1)
    async with locking(tmp_path) as (url, lock, unlock):
        clock, under_way = ManualClock(start_ms=START_MS), {}
        world = World(await connect(url, clock=clock), clock)
        try:
            leases = [await world.leased() for _ in range(3)]
            lock()
            clock.advance(TTL_MS)
            await serve_due(
                world.backend, FailureTracker(), Outages(is_under_way=False), limit=9, under_way=under_way
            )
            clock.advance(3_000)
            wall.now_s += 3
            unlock()
            assert await asyncio.gather(*under_way.values()) == [True] * 3
            assert await world.claim("other") == ()
            for lease in leases:
                await world.execution.complete(lease)
        finally:
            await world.backend.close()


@pytest.mark.parametrize("is_renewed", [False, True])
async def test_an_outage_between_a_look_and_its_expiry(world: World, monkeypatch, is_renewed) -> None:
    """It follows another one, whose time to come back it uses up."""
    lease, expire = await world.leased(), world.backend.lease.expire
    found, tracker = Outages(is_under_way=True), FailureTracker()

    async def stand_still_first(command):
        monkeypatch.undo()
        if is_renewed:
            await world.lease.renew(lease)
        world.clock.advance(2 * TTL_MS)
        found.begin()
        return await expire(command)

    monkeypatch.setattr(world.backend.lease, "expire", stand_still_first)
    world.clock.advance(TTL_MS)
    for _ in range(2):
        await serve_due(world.backend, tracker, found, limit=9)
    assert await world.claim("other") == ()
    await world.execution.complete(lease)


async def test_a_failed_probe_is_an_outage_for_the_leases_behind_it(world: World, monkeypatch) -> None:
    leases = [await world.leased() for _ in range(3)]
    world.clock.advance(TTL_MS)
    monkeypatch.setattr(
        world.backend.timers, "probe", AsyncMock(side_effect=[OutcomeUnknown("cut"), *[None] * 3])
    )
    found, tracker = Outages(is_under_way=False), FailureTracker()
    for _ in range(2):
        await serve_due(world.backend, tracker, found, limit=9)
    for lease in leases:
        await world.execution.complete(lease)


@pytest.mark.parametrize(
    ("first_s", "second_s", "has_own_clock", "is_outage"),
    [
        pytest.param((0, 0), (1, 1), True, True, id="a jump"),
        pytest.param((0, 0), (1, 1), False, False, id="a test's clock"),
        pytest.param((0, 0), (57, 57), True, False, id="a small step"),
        pytest.param((0, 0), (90, 90), True, False, id="a jump back"),
        pytest.param((0, 59), (60, 60), True, False, id="a late reply"),
        pytest.param((0, 0), (1, 60), True, False, id="a late request"),
    ],
)
def test_a_jump_of_the_stores_clock_is_an_outage(first_s, second_s, has_own_clock, is_outage) -> None:
    found = Outages(is_under_way=False, has_own_clock=has_own_clock)
    found.note_batch(look(0), *first_s)
    found.note_batch(look(60_000), *second_s)
    assert found.ended_at_ms == (60_000 if is_outage else None)


@pytest.mark.parametrize("store", ["valkey", "sqlite"])
async def test_a_process_that_starts_after_an_outage_takes_no_lease(store, monkeypatch) -> None:
    """On a database server it cannot know of one. On SQLite its worker has waited for the store."""
    url = valkey.empty_node().url if store == "valkey" else "sqlite:///:memory:"
    async with opened(url, engine=False) as (_, backend), AsyncExitStack() as stack:
        looks, app = [], App("late")
        app.task(name="idle")(lambda: None)
        monkeypatch.setattr(Outages, "note_batch", lambda self, *_: looks.append(self._is_under_way))
        if store == "valkey":
            await stack.enter_async_context(lifespan(app, store=url)(Starlette()))
        else:
            answers = chain([Unavailable("the disk is full")], repeat(DEFAULT))
            monkeypatch.setattr(
                backend.worker, "register", AsyncMock(wraps=backend.worker.register, side_effect=answers)
            )
            await stack.enter_async_context(Worker(backend, app))
        await until(lambda: bool(looks))
        assert looks[0]


async def test_leases_outlast_a_jump_of_the_stores_clock(monkeypatch) -> None:
    """The engine's own clocks go on as ever, as with a store on another machine."""
    clock = ManualClock(start_ms=START_MS)
    monkeypatch.setattr(SystemClock, "now_ms", lambda _: clock.now_ms())
    monkeypatch.setattr(limits, "TIMER_SLEEP_MAX_MS", 10)
    async with opened() as (rig, backend):
        world = World(backend, clock)
        lease = await world.leased()
        monkeypatch.setattr(
            backend.timers, "wait_change", waits := AsyncMock(wraps=backend.timers.wait_change)
        )
        await until(lambda: waits.called)
        clock.advance(5 * TTL_MS)

        async def is_prolonged() -> bool:
            current = (await rig.describe(lease.execution_id)).current_lease
            return current.expires_at_ms > clock.now_ms()

        await until(is_prolonged)
        await world.execution.complete(lease)


@pytest.mark.parametrize("late", ["look", "write", "start"])
@pytest.mark.parametrize("is_alive", [True, False])
async def test_renewals_come_first_after_a_standstill_as_long_as_a_lease(
    world, wall, monkeypatch, is_alive, late
) -> None:
    """The timer is only half a second late, which is no outage. A process that starts cannot know of one."""
    monkeypatch.setattr(outages, "CATCH_UP_S", 60)
    lease, under_way = await world.leased(), {}
    found = Outages(is_under_way=False, has_own_clock=True)
    if late != "start":
        found.note_batch(look(START_MS, START_MS + TTL_MS))

    async def advance(ms: int = 500) -> None:
        world.clock.advance(ms)
        wall.now_s += ms / 1_000

    await advance(TTL_MS + 500 * (late == "look"))
    monkeypatch.setattr(world.backend.timers, "probe", advance if late == "write" else AsyncMock())
    await serve_due(world.backend, FailureTracker(), found, limit=9, under_way=under_way)
    if is_alive:
        await world.lease.renew(lease)
    await Clock().advance(outages.CATCH_UP_S)
    await asyncio.gather(*under_way.values())
    assert len(await world.claim("other")) == (not is_alive)


async def test_a_lease_gets_its_time_at_once_after_an_outage(world, monkeypatch) -> None:
    """Else a process that starts meanwhile takes it."""
    monkeypatch.setattr(outages, "CATCH_UP_S", 600)
    lease = await world.leased()
    world.clock.advance(2 * TTL_MS)
    await serve_due(world.backend, FailureTracker(), Outages(is_under_way=True, has_own_clock=True), limit=9)
    assert (await world.describe(lease.execution_id)).current_lease.expires_at_ms == world.now_ms + TTL_MS


@pytest.mark.parametrize(
    ("due_at_ms", "has_own_clock", "look_at_ms"),
    [
        (30_000, True, 26_000),
        (5_001, True, 1_001),
        (5_000, True, 5_000),
        (30_000, False, 30_000),
        (None, True, None),
    ],
)
def test_an_idle_engine_looks_once_before_a_timer(due_at_ms, has_own_clock, look_at_ms) -> None:
    """Else an outage that ends just before a lease goes unnoticed, while its holder still backs off."""
    found = Outages(is_under_way=False, has_own_clock=has_own_clock)
    found.note_batch(look(1_000, due_at_ms))
    assert found.next_look_at_ms == look_at_ms
