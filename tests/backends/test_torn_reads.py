"""A run ends, is removed or is rerun between any two round trips of an operation on it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import pytest

from flowfabric import backends
from flowfabric.backends.clock import ManualClock
from flowfabric.backends.postgres.pool import Link
from flowfabric.backends.valkey.wire.client import Client
from flowfabric.contract.errors import Refused
from flowfabric.contract.lease import Lease
from flowfabric.contract.operations import OPERATIONS, Kind
from flowfabric.contract.states import FrameMode
from tests.commands import fields
from tests.conformance.conftest import FEW, NATIVE_STORES, emptied
from tests.conformance.flow.building import member, run
from tests.conformance.world import START_MS, World, frame, payload, retrying

RETENTION_MS = 1_000
READS = [
    name
    for name, operation in OPERATIONS.items()
    if {"execution_id", "flow_id"} & {*operation.command.__struct_fields__}
    and operation.kind is not Kind.MUTATION
]


class Stage:
    """Two processes on one store. The second acts before a chosen round trip of the first."""

    def __init__(self, reader: World, other: World) -> None:
        self.reader, self.other = reader, other
        self.trips_left, self.act = -1, None

    def watch(self, send):
        async def send_later(*args: Any, **kwargs: Any) -> Any:
            self.trips_left -= 1
            if self.trips_left == -1:
                await self.act()
            return await send(*args, **kwargs)

        return send_later

    async def begin_run(self) -> tuple[Lease, str]:
        """Make a run with some of everything. Return its lease and its waitpoint."""
        world = self.other
        lease = await world.leased(policy=retrying(delay_ms=0, retention_ms=RETENTION_MS), input=payload("1"))
        await self._write(lease)
        await world.call("step.store", lease, **fields("step.store"))
        waitpoint = await world.suspension.create_waitpoint(lease, key="k")
        await world.signal.send(lease.execution_id, key="k", payload=payload("2"))
        await world.flow.call(lease, name="c", members=(member("a"),))
        return lease, waitpoint.waitpoint_id

    async def finish(self, lease: Lease) -> None:
        """End the call, and then the run in a second attempt."""
        world = self.other
        await run(world)
        await world.stream.append(lease, frames=(frame(3),))
        await world.execution.fail(lease, failure_class="transient", message="no")
        await self._write(latest := await world.claim_one())
        await world.execution.complete(latest, result=payload(f'"{"x" * 5_000}"'))
        await world.advance(0)

    async def _write(self, lease: Lease) -> None:
        summary = frame(2, b'{"a":1}', mode=FrameMode.SUMMARY)
        await self.other.stream.append(lease, frames=(frame(1), summary))
        await self.other.call("attempt.write_log", lease, **fields("attempt.write_log"))

    async def answer(self, name: str, lease: Lease, waitpoint: str) -> Any:
        known = {"flow_id": lease.execution_id, "waitpoint_id": waitpoint, "wait_ms": 0}
        own = OPERATIONS[name].command.__struct_fields__
        given = fields(name) | {field: value for field, value in known.items() if field in own}
        try:
            return await self.reader.call(name, lease, **given)
        except Refused as refusal:
            return refusal.code

    async def remove(self, lease: Lease) -> None:
        await self.other.advance(RETENTION_MS)

    async def rerun(self, lease: Lease) -> None:
        await self.other.execution.replay(lease.execution_id)


@pytest.fixture(params=NATIVE_STORES)
async def stage(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stage]:
    monkeypatch.setenv("FF_WAITPOINT_HMAC_SECRET", "s" * 32)
    url, clock = emptied(request.param), ManualClock(start_ms=START_MS)
    stores = [await backends.connect(url, clock=clock, partitions=FEW) for _ in range(2)]
    made = Stage(*(World(each, clock) for each in stores))
    monkeypatch.setattr(Client, "execute", made.watch(Client.execute))
    monkeypatch.setattr(Link, "fetch", made.watch(Link.fetch))
    yield made
    for each in stores:
        await each.close()


async def meet(stage: Stage, name: str, change) -> int:
    """Make the change before each later round trip in turn, and return their number."""
    for trips in count(1):
        lease, waitpoint = await stage.begin_run()
        if change is not Stage.finish:
            await stage.finish(lease)
        before = await stage.answer(name, lease, waitpoint) if name in READS else None
        stage.trips_left, stage.act = trips, partial(change, stage, lease)
        during = await stage.answer(name, lease, waitpoint)
        has_met, stage.trips_left = stage.trips_left < 0, -1
        if name in READS:
            assert during in (before, await stage.answer(name, lease, waitpoint)), (name, trips)
        with suppress(Refused):
            await stage.other.execution.cancel(lease.execution_id, source="operator_override")
        await stage.remove(lease)
        if not has_met:
            break
    return trips - 1


@pytest.mark.parametrize("change", [Stage.finish, Stage.remove, Stage.rerun])
async def test_a_read_is_of_one_state(stage: Stage, change) -> None:
    assert sum([await meet(stage, name, change) for name in READS])


@pytest.mark.parametrize("name", ["lease.renew", "execution.replay", "edge.stage"])
async def test_a_removal_causes_only_a_declared_refusal(stage: Stage, name: str) -> None:
    """`World` checks the type of each answer. The renewal is of a former attempt."""
    assert await meet(stage, name, Stage.remove)
