"""Reruns of workflows with races and quorums: the former failures decide nothing in the new run."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context, PermanentError, TaskFailed
from flowfabric.contract.errors import ExecutionNotTerminal
from flowfabric.contract.execution import ExecutionReplay
from flowfabric.contract.flow import FlowListMembers
from flowfabric.testing import Lab
from flowfabric.worker.members import read_members

app = App("races")
broken: set[int] = set()


@pytest.fixture
def flowfabric_app() -> App:
    broken.clear()
    return app


@app.task
async def part(ctx: Context, number: int) -> int:
    if number in broken:
        raise PermanentError("broken")
    await ctx.sleep("work", "1h")
    return number


@app.task
async def count(numbers: list[int]) -> int:
    return len(numbers)


def quorum(parts: int, need: int):
    flow = app.workflow("quorum")
    nodes = [flow.add(part.using(name=f"part {number}"), number) for number in range(parts)]
    return flow.add(count, flow.quorum(nodes, need=need).result)


@pytest.mark.parametrize(("parts", "need"), [(3, 2), (3, 3), (20, 19), (70, 2), (70, 69), (200, 150)])
@pytest.mark.parametrize("end", ["cancelled", "failed"])
async def test_the_whole_workflow(ff: Lab, parts: int, need: int, end: str) -> None:
    if end == "failed":
        broken.update(range(parts - need + 1))
    run = await ff.submit(quorum(parts, need))
    await ff.advance(minutes=1)
    if end == "cancelled":
        await run.cancel()
        await ff.advance(minutes=1)
    assert await run.state == end
    broken.clear()
    await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))
    assert await run.result() == need


async def test_one_member_after_the_other(ff: Lab) -> None:
    """The first one runs on, although the quorum is still out of reach."""
    broken.update(range(3))
    run = await ff.submit(quorum(3, 2))
    with pytest.raises(TaskFailed):
        await run.result()
    broken.clear()
    members = (await ff.backend.flow.list_members(FlowListMembers(flow_id=run.id))).members
    for member in members[:2]:
        await ff.backend.execution.replay(ExecutionReplay(execution_id=member.execution.execution_id))
        await ff.advance(minutes=1)
    assert await run.result() == 2


@app.task
async def books(ctx: Context, number: int) -> None:
    await ctx.undo("book", asyncio.sleep, 3_600)
    raise PermanentError("full")


@pytest.mark.parametrize("is_rerun", [False, True])
async def test_a_result_stays_while_its_user_is_undone(ff: Lab, is_rerun: bool) -> None:
    """The undoing starts the task once more, with that result as its input. A rerun of the user waits for it."""
    flow = app.workflow("trip")
    run = await ff.submit(flow.add(books, flow.add(count, []).result))
    await ff.advance(minutes=1)
    members = (await ff.backend.flow.list_members(FlowListMembers(flow_id=run.id))).members
    rerun = ExecutionReplay(execution_id=members[0].execution.execution_id)
    if is_rerun:
        await run.cancel()
        await ff.backend.execution.replay(ExecutionReplay(execution_id=run.id))
    with pytest.raises(ExecutionNotTerminal, match="is being undone"):
        await ff.backend.execution.replay(rerun)
    await ff.advance(hours=3)
    assert (await ff.backend.execution.replay(rerun)).replay_count == 1


@app.task
async def paying(ctx: Context, numbers: list[int]) -> None:
    await ctx.step("charge", len, numbers)
    await ctx.sleep("objections", "1h")
    if -1 in broken:
        raise PermanentError("broken")


@pytest.mark.parametrize("is_rerun", [False, True])
@pytest.mark.parametrize("through_a_join", [False, True])
async def test_a_member_is_warned_of_steps_from_before_its_input(
    ff: Lab, through_a_join: bool, is_rerun: bool
) -> None:
    flow = app.workflow("order")
    flow.add(paying, flow.map(part, [1, 2]).result if through_a_join else [flow.add(part, 1).result])
    broken.add(-1)
    run = ff.client.run((await ff.submit(flow)).id)
    await ff.advance(hours=3)
    members = {
        each.execution.kind: ff.client.run(each.execution.execution_id)
        for each in await read_members(ff.backend, run.id)
    }
    broken.clear()
    if is_rerun:
        await members["part"].rerun()
        await ff.advance(hours=2)
    await run.rerun()
    await ff.advance(hours=2)
    lines = [each.text async for each in members["paying"].log(follow=False)]
    assert sum("rerun it from the step 'charge'" in each for each in lines) == is_rerun
