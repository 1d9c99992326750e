"""A read of the worker that meets an outage is repeated. The task does not notice, and needs no retries."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, StepFailed, TaskFailed
from flowfabric.contract.errors import Unavailable
from flowfabric.contract.manifest import Kind
from flowfabric.contract.operations import OPERATIONS
from flowfabric.testing import Lab

app = App("reads")
undone: list[int] = []


@pytest.fixture
def flowfabric_app() -> App:
    undone.clear()
    return app


@app.task
async def book(ctx: Context, number: int) -> int:
    if number < 0:
        raise PermanentError("sold out")
    await ctx.undo("book", lambda: undone.append(number))
    return number


@app.task
async def travel(ctx: Context) -> None:
    first = await ctx.call(book, number=(await ctx.inbox("number").get()).value)
    second, refused = await ctx.map(book, [2, -1], return_exceptions=True)
    raise PermanentError(f"got {first}, {second} and {isinstance(refused, StepFailed)}")


async def test_every_other_read_fails(ff: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """The journal, signals, results of calls, and everything that an undoing looks at."""
    test, counts = asyncio.current_task(), Counter[str]()

    def flaky(name: str, read: Any) -> Any:
        async def call(command: Any) -> Any:
            if asyncio.current_task() is not test:
                counts[name] += 1
                if counts[name] % 2:
                    raise Unavailable("the store is away")
            return await read(command)

        return call

    for each in OPERATIONS.values():
        if each.kind is Kind.READ and each.concept in ("step", "signal", "flow", "execution", "lease"):
            store = getattr(ff.backend, each.concept)
            monkeypatch.setattr(store, each.verb, flaky(each.name, getattr(store, each.verb)))
    run = await ff.submit(travel)
    await run.signal("number", 1)
    with pytest.raises(TaskFailed, match="got 1, 2 and True"):
        await run.result()
    await ff.advance(hours=1)
    assert undone == [2, 1]
    assert {"step.list", "signal.list", "execution.read_result", "flow.list_members"} <= counts.keys()
