"""The rerun of a member whose dependents do not fit into one decision."""

from __future__ import annotations

from collections import Counter

import pytest

from flowfabric import App, Context, Outcome, PermanentError
from flowfabric.backends.composed.settling import Settling
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.rules.view import AT_ONCE_MAX
from flowfabric.worker.members import read_members

app = App("wide")
WIDE = AT_ONCE_MAX + 6


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def source(ctx: Context, fails_again: bool) -> int:
    await ctx.sleep(f"rest {ctx.attempt}", 5)
    if ctx.attempt and fails_again:
        raise PermanentError("gone")
    return ctx.attempt


@app.task(queue="later")
async def use(value: int) -> int:
    return value


async def rerun_source(ff, *, fails_again: bool = False):
    """Return a workflow whose first member is rerun when all others could start."""
    flow = app.workflow("fan")
    first = flow.add(source, fails_again=fails_again)
    uses = [flow.add(use.using(name=f"use{n}"), value=first.result) for n in range(WIDE)]
    await ff.backend.lane.set_state(LaneSetState(lane="later", state=LaneState.PAUSED))
    run = await ff.client.submit(flow.outcomes(uses))
    await ff.advance(seconds=10)
    await ff.backend.lane.set_state(LaneSetState(lane="later", state=LaneState.ACTIVE))
    await ff.client.run((await read_members(ff.backend, run.id))[0].execution.execution_id).rerun()
    return run


async def test_all_dependents_wait_when_the_rerun_is_answered(ff) -> None:
    run = await rerun_source(ff)
    uses = [each.execution for each in await read_members(ff.backend, run.id) if each.execution.kind == "use"]
    assert Counter(each.public_state.value for each in uses) == {"waiting_children": WIDE}


@pytest.mark.parametrize("fails_again", [False, True])
async def test_a_dependent_that_is_claimed_first_waits_for_the_result(ff, monkeypatch, fails_again) -> None:
    async def leave_to_timers(*_: object) -> None:
        """As when the server dies after the first decision."""

    monkeypatch.setattr(Settling, "settle_below", leave_to_timers)
    run = await rerun_source(ff, fails_again=fails_again)
    await ff.advance(seconds=60)
    assert [each.value for each in await run.result(timeout=0)] == [None if fails_again else 1] * WIDE


@app.task
async def count_successes(found: list[Outcome[int]]) -> int:
    return sum(each.failed is None for each in found)


@pytest.mark.parametrize("count", [2, WIDE])
async def test_outcomes_wait_for_the_members_of_a_cancelled_workflow(ff, count) -> None:
    """Their former cancels count no more when the workflow is rerun."""
    flow = app.workflow("all")
    parts = [flow.add(source.using(name=f"source{n}"), fails_again=False) for n in range(count)]
    run = await ff.client.submit(flow.add(count_successes, found=flow.outcomes(parts).result))
    await ff.advance(seconds=1)
    await run.cancel()
    await ff.advance(seconds=1)
    await run.rerun()
    await ff.advance(seconds=1)
    states = [each.execution.public_state.value for each in await read_members(ff.backend, run.id)]
    assert states[-2:] == ["waiting_children"] * 2
    await ff.advance(seconds=10)
    assert await run.result(timeout=0) == count
