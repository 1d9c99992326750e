"""A server frees a refused request at once. The garbage collector counts objects, and would keep hundreds of them."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

import pytest

from flowfabric.backends.clock import ManualClock
from flowfabric.client.http import HttpStores
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.payloads import Payload
from flowfabric.contract.states import LaneState
from flowfabric.contract.step import StepDone
from flowfabric.server.run import listening
from flowfabric.server.settings import ServerSettings
from tests.conformance.conftest import NATIVE_STORES, opened
from tests.conformance.world import START_MS, World

SIZE = 60_000
TIMES = 20


async def growth(request: Callable[[], Awaitable[object]]) -> float:
    """Return the bytes that stay of one request, as a part of its size."""
    await request()
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(TIMES):
            await request()
        return tracemalloc.get_traced_memory()[0] / TIMES / SIZE
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("store", ["sqlite-file", *NATIVE_STORES])
async def test_refused_operations(store: str, tmp_path) -> None:
    numbers, clock = count(), ManualClock(START_MS)

    def large() -> Payload:
        return Payload(b'"%d%b"' % (next(numbers), b"x" * SIZE))

    settings = ServerSettings.load({}, listen="127.0.0.1:0")
    async with opened(store, tmp_path, clock) as local, listening(local.backend, settings) as (server, _):
        stores = HttpStores(server.url)
        world = World(local.backend, clock, stores)
        lost = await world.leased(idempotency_key="taken")
        await world.execution.cancel(lost.execution_id)
        await world.lane.set_state(lane="closed", state=LaneState.DISABLED)
        calls = {
            "conflict": lambda: world.create(idempotency_key="taken", input=large()),
            "closed": lambda: world.create(lane="closed", input=large()),
            "complete": lambda: world.execution.complete(lost, result=large()),
            "step": lambda: world.step.store(lost, steps=(StepDone(name="a", payload=large()),)),
        }

        async def refuse(call: Callable[[], Awaitable[object]]) -> None:
            with suppress(FlowFabricError):
                await call()
                pytest.fail("it is not refused")

        kept = {}
        for name, call in calls.items():
            kept[name] = await growth(lambda call=call: refuse(call))
            kept[f"{name} in a batch"] = await growth(
                lambda call=call: asyncio.gather(refuse(call), refuse(call))
            )
        await stores.close()
    assert {name: part for name, part in kept.items() if part > 0.5} == {}


async def test_a_body_that_is_never_read(site) -> None:
    async def request() -> None:
        reader, writer = await asyncio.open_connection(*site.address)
        head = b"POST /nowhere HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
        writer.write(head % SIZE + b"x" * SIZE)
        assert b" 404 " in await reader.read()
        writer.close()
        await writer.wait_closed()

    assert await growth(request) < 0.5
