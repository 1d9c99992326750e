"""Following what happens to executions, from Python."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric.client.facade import Client
from flowfabric.contract.errors import Misuse
from flowfabric.contract.execution import ExecutionCancel
from tests.backends.sqlite.store import opened


async def test_changes_as_they_happen() -> None:
    """A program gets each change once, and goes on later where it stopped."""
    async with opened(None) as store:
        ff = Client(store)
        changes = await ff.changes(kind="a").begin()
        waiting = asyncio.create_task(anext(changes))
        await ff.submit("b")
        runs = [await ff.submit("a") for _ in range(3)]
        assert (await waiting).execution_id == runs[0].id
        assert [(await anext(changes)).execution_id for _ in runs[1:]] == [run.id for run in runs[1:]]
        await store.execution.cancel(ExecutionCancel(execution_id=runs[0].id))
        async for change in ff.changes(after=changes.cursor, names=("cancelled",)):
            assert change.execution_id == runs[0].id
            break
        assert not changes.missed


@pytest.mark.parametrize("batch", [2, 7])
async def test_a_reader_that_always_stops_early_gets_through(batch: int) -> None:
    """It gets its last change again, since it may have failed of that one."""
    async with opened(None) as store:
        ff = Client(store)
        cursor, seen = (await ff.changes().begin()).cursor, []
        runs = {(await ff.submit("a")).id for _ in range(30)}
        for _ in range(len(runs) // (batch // 2)):
            changes, last = ff.changes(after=cursor), seen[-1:]
            for _ in range(batch):
                seen.append((await anext(changes)).execution_id)
                if set(seen) == runs:
                    return
            assert set(last) <= set(seen[-batch:])
            cursor = changes.cursor
    pytest.fail(f"it has got {len(set(seen))} changes")


async def test_a_mistyped_name() -> None:
    """The names there are stand in the error."""
    async with opened(None) as store:
        with pytest.raises(Misuse, match="completed"):
            Client(store).changes(names=("done",))
