"""Closing a store while calls are under way: each of them ends, wherever it had come to."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from flowfabric import backends, connect
from flowfabric.backends.sqlite import opening
from flowfabric.contract.backend import Backend
from flowfabric.contract.budget import BudgetCreate
from flowfabric.contract.change import ChangeRead
from flowfabric.contract.errors import FlowFabricError
from flowfabric.contract.execution import (
    ExecutionComplete,
    ExecutionCount,
    ExecutionReadResult,
    ExecutionSetTags,
)
from flowfabric.contract.flow import FlowCreate
from flowfabric.contract.flow_graph import After, FlowMember
from flowfabric.contract.ids import Kind, Lane
from flowfabric.contract.policies import ExecutionPolicy
from flowfabric.contract.step import StepDone, StepsStore
from flowfabric.contract.stream import StreamTail
from flowfabric.contract.worker import WorkerListen
from tests.backends.working import claim, create
from tests.cancelling import cancel_at, left_over
from tests.conformance.conftest import FEW, STORES
from tests.worker.rig import until

TICKS: Final = (0, 1, 2, 3, 5, 8, 13, 21, 34, 55)
"""How often the event loop goes round between the calls and the end of their store."""
PATIENCE_S: Final = 15.0


@pytest.mark.parametrize("name", STORES)
async def test_every_call_ends(name: str, tmp_path: Path) -> None:
    """No call waits for ever for a closed store, and no task or timer outlives the calls."""
    url = STORES[name](tmp_path, FEW)
    for ticks in TICKS:
        backend = await backends.connect(url)
        calls = await _calls(backend, ticks)
        under_way = [asyncio.ensure_future(call()) for call in calls]
        for _ in range(ticks):
            await asyncio.sleep(0)
        await backend.close()
        under_way += [asyncio.ensure_future(call()) for call in calls]
        done, left = await asyncio.wait(under_way, timeout=PATIENCE_S)
        assert not left, (ticks, left)
        assert all(isinstance(each.exception(), FlowFabricError | None) for each in done)
        assert await left_over() == [], ticks


@pytest.mark.parametrize("name", STORES)
async def test_a_cancelled_close_goes_on(name: str, tmp_path: Path) -> None:
    """Inside a cancelled scope of AnyIO, each await of `async with connect()` is cancelled."""
    url = STORES[name](tmp_path, FEW)
    for ticks in TICKS[1:7]:
        backend = await backends.connect(url)
        closing = asyncio.create_task(backend.close())
        for _ in range(ticks):
            await asyncio.sleep(0)
        closing.cancel()
        await backend.close()
        assert await left_over() == [], ticks


@pytest.mark.parametrize("name", ["sqlite-file", "valkey", "valkey-cluster"])
async def test_a_cancelled_opening_leaves_nothing(name: str, tmp_path: Path) -> None:
    """Postgres is left out: a cancelled connect can leave its socket to the garbage collector."""
    url, number = STORES[name](tmp_path, FEW), 0

    async def program() -> None:
        async with connect(url):
            pass

    while await cancel_at(program(), number, "scope"):
        assert await left_over() == [], number
        number += 1
    await until(lambda: opening.identity(tmp_path / "store.db") not in opening._open_here)


async def _calls(backend: Backend, number: int) -> list[Callable[[], Awaitable[Any]]]:
    """Return calls that rules decide, native ones, claims with limits, and reads that wait."""
    ids = [await create(backend) for _ in range(3)]
    first, second, _ = [(await claim(backend))[0] for _ in range(3)]
    budget = BudgetCreate(budget_id=f"b{number}", hard={"tokens": 9})
    await backend.budget.create(budget)
    limited = ExecutionPolicy(budget_ids=(budget.budget_id,), estimate={"tokens": 1})
    await create(backend, policy=limited)
    members = (_member("a"), _member("b", After("a")))
    cursor = (await backend.change.read(ChangeRead())).next_cursor
    return [
        lambda: backend.execution.set_tags(ExecutionSetTags(execution_id=ids[0], tags={"test.a": "b"})),
        lambda: backend.execution.set_tags(ExecutionSetTags(execution_id=ids[0], tags={"test.a": "c"})),
        lambda: backend.execution.complete(
            ExecutionComplete(execution_id=first.execution_id, fence=first.fence)
        ),
        lambda: backend.step.store(
            StepsStore(execution_id=second.execution_id, fence=second.fence, steps=(StepDone(name="s"),))
        ),
        lambda: backend.flow.create(FlowCreate(flow_kind=Kind("f"), members=members)),
        lambda: backend.budget.create(replace(budget, budget_id=f"c{number}")),
        lambda: create(backend),
        lambda: claim(backend),
        lambda: claim(backend, wait_ms=20_000),
        lambda: backend.execution.count(ExecutionCount()),
        lambda: backend.execution.read_result(
            ExecutionReadResult(execution_id=second.execution_id, wait_ms=20_000)
        ),
        lambda: backend.stream.tail(
            StreamTail(execution_id=second.execution_id, attempt_index=0, wait_ms=20_000)
        ),
        lambda: backend.worker.listen(WorkerListen(worker_instance="idle", wait_ms=20_000)),
        lambda: backend.change.read(ChangeRead(after=cursor, kind=Kind("none"), wait_ms=20_000)),
    ]


def _member(name: str, *after: After) -> FlowMember:
    return FlowMember(name=name, kind=Kind("k"), lane=Lane("l"), after=after)
