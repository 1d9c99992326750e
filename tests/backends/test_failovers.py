"""A failover may lose some commits of an operation that takes several, and keep the later ones.

The operation then has to end as it does without a failover, or as if its process had died before the lost commits: a
failover just after its answer could do that, too. An unknown outcome is repeated.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from itertools import combinations
from pathlib import Path

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.composed import COMPOSED, flow
from flowfabric.contract.audit import AuditEntry
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.contract.lease import Lease
from tests.conformance.conftest import opened
from tests.conformance.flow import scenes
from tests.conformance.flow.building import member
from tests.conformance.quota.killing import Killed, Process
from tests.conformance.world import START_MS, TTL_MS, World, command

PARTS = 2
"""Runs that are written together."""


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow, "AT_ONCE", PARTS)
    monkeypatch.setattr(flow, "WRITERS", 2)


class Losing(Process):
    """The store loses the commits with these numbers, counted from 0. With `dies`, the process ends before them."""

    def __init__(self, world: World, lost: range, *, dies: bool = False) -> None:
        super().__init__(world.backend)
        self._writer, self._lost, self._dies = world.backend.writer, lost, dies
        self._before = None
        self._one_at_a_time = asyncio.Lock()
        self.commits = 0

    def find(self, name: str):
        concept, _, verb = name.partition(".")
        store = getattr(self, concept, None)
        return getattr(store, verb) if store else partial(COMPOSED[name], self.decided)

    async def reach(self, call, argument):
        async with self._one_at_a_time:
            return await self._reach(call, argument)

    async def _reach(self, call, argument):
        connection = self._writer._connection
        if self._dies and self.commits == self._lost.start:
            raise Killed
        if self._lost and self.commits == self._lost.start:
            self._before = connection.serialize()
        if self._lost and self.commits == self._lost.stop:
            self._lost = range(0)
            go_back(self._writer, self._before)
        changes = connection.total_changes
        try:
            return await call(argument)
        finally:
            self.commits += connection.total_changes != changes


def go_back(writer, content: bytes) -> None:
    with closing(sqlite3.connect(":memory:")) as former:
        former.deserialize(content)
        former.backup(writer._connection)
    writer._version = -1  # as after the commit of another process


@asynccontextmanager
async def new_world():
    async with opened("sqlite-memory", Path(), ManualClock(start_ms=START_MS)) as world:
        yield world


async def play(scene, lost: range, *, dies: bool = False) -> tuple[int, object]:
    """Return the commits of a scene's call, and the work that follows from it."""
    async with new_world() as world:
        name, subject, fields = await scene(world)
        process = Losing(world, lost, dies=dies)
        call = process.find(name)
        if isinstance(subject, Lease):  # the process that has given it out knows the run
            await process.decided.settling.settle_below([subject.execution_id])
        with suppress(Killed):
            try:
                await call(command(name, subject, **fields))
            except OutcomeUnknown:
                await call(command(name, subject, **fields))
        done = 0
        for ms in (0, 3_000, TTL_MS):
            await world.advance(ms)
            while leases := await world.claim(max_tasks=100):
                done += len(leases)
                for lease in leases:
                    await world.execution.complete(lease)
        assert not (await world.backend.maintenance.fsck()).findings
        states = Counter([(await world.state(each)).value for each in await world.listed()])
        return process.commits, (done, dict(states))


def joined(size: int) -> tuple:
    names = [f"m{number}" for number in range(size)]
    return *map(member, names), member("last", *names)


async def create_a_workflow_in_batches(world):
    return "flow.create", None, await scenes.creation(world) | {"members": joined(3 * PARTS)}


async def call_a_workflow_in_batches(world):
    return "flow.call", await world.leased(), {"name": "c", "members": joined(3 * PARTS)}


async def set_a_schedule(world):
    return "schedule.set", None, {"name": "s", "kind": "k", "expression": "@yearly"}


async def trigger_a_schedule(world):
    await world.schedule.set(name="s", kind="k", expression="@yearly")
    return "schedule.trigger", None, {"name": "s", "idempotency_key": "once"}


async def start_a_run_of_a_schedule(world):
    await world.schedule.set(name="s", kind="k", expression="@hourly")
    world.clock.advance(3_600_000)
    (due,) = (await world.backend.timers.read_due(1)).due
    return "execution.settle", due.execution_id, {}


async def create_a_budget(world):
    return "budget.create", None, {"budget_id": "b", "hard": {"tokens": 100}}


async def retire_a_version(world):
    return "worker.retire_version", None, {"version": "v1"}


SCENES = (
    create_a_workflow_in_batches,
    call_a_workflow_in_batches,
    set_a_schedule,
    trigger_a_schedule,
    start_a_run_of_a_schedule,
    create_a_budget,
    retire_a_version,
    *(each for each in scenes.SCENES if each is not scenes.create_a_large_workflow),
    # The commits of a bulk change are independent: a failover takes back any of them, as it does single changes.
    *(each for each in scenes.OTHER_SCENES if each is not scenes.cancel_many),
)


@pytest.mark.parametrize("scene", SCENES)
async def test_no_commit_relies_on_a_lost_one(scene) -> None:
    commits, whole = await play(scene, range(0))
    for first, stop in combinations(range(commits + 1), 2):
        _, found = await play(scene, range(first, stop))
        if found != whole:
            assert found == (await play(scene, range(first, stop), dies=True))[1], f"{first} to {stop} lost"


async def test_the_audit_log_goes_on_after_the_loss_of_its_volume() -> None:
    async with new_world() as world:
        before = world.backend.writer._connection.serialize()
        for actor in ("lost", "kept"):
            go_back(world.backend.writer, before)
            entry = AuditEntry(at_ms=world.now_ms, actor=actor, operation="lane.set_state")
            await world.backend.write_audit([entry], 60_000)
        assert [each.actor for each in (await world.audit.list()).entries] == ["kept"]
