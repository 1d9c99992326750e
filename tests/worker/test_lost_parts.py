"""A failover may lose the runs of a workflow, call or undoing between their creation and their start."""

from __future__ import annotations

from typing import Any

import pytest

from flowfabric import App, Context, PermanentError, TaskFailed
from flowfabric.backends.composed import calling, flow
from flowfabric.contract.errors import OutcomeUnknown
from flowfabric.testing import Lab

app = App("lost_parts")
done: list[int] = []


@pytest.fixture
def flowfabric_app(monkeypatch: pytest.MonkeyPatch) -> App:
    """The first runs that are created for a workflow, call or undoing are lost."""
    create, losses = flow.create_held, [1]

    async def lose_once(*args: Any, **options: Any) -> None:
        if not (losses and losses.pop()):
            await create(*args, **options)

    done.clear()
    for module in (calling, flow):
        monkeypatch.setattr(module, "create_held", lose_once)
    return app


@app.task
async def part(number: int) -> int:
    done.append(number)
    return number


@app.task
async def calls(ctx: Context, count: int) -> int:
    return await ctx.call(part, 0) if count == 1 else sum(await ctx.map(part, range(count)))


@app.task
async def fails(ctx: Context) -> None:
    await ctx.step("pay", int)
    await ctx.undo("pay", part.function, 0)
    raise PermanentError("refused")


@pytest.mark.parametrize("count", [1, 3, flow.AT_ONCE + 1])
async def test_a_call_is_made_again(ff: Lab, count: int) -> None:
    run = await ff.submit(calls, count=count)
    assert await run.result() == sum(range(count))
    assert (sorted(done), len(await run.attempts())) == ([*range(count)], 1)


async def test_an_undoing_is_made_again(ff: Lab) -> None:
    with pytest.raises(TaskFailed):
        await (await ff.submit(fails)).result()
    await ff.advance(minutes=5)
    assert done == [0]


async def test_the_outcome_of_a_submit_is_unknown(ff: Lab) -> None:
    """Its repetition creates the workflow."""
    workflow = app.workflow("parts")
    workflow.add(part, 0)
    with pytest.raises(OutcomeUnknown):
        await ff.client.submit(workflow, idempotency_key="once")
    await ff.client.submit(workflow, idempotency_key="once")
    await ff.advance(seconds=1)
    assert done == [0]
