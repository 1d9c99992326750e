"""`flowfabric check` plays the choices of `ctx.first`."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flowfabric import Context, TaskFailed
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.states import LaneState
from flowfabric.testing import Lab
from flowfabric.worker.history import read_history
from flowfabric.worker.history_check import play
from tests.worker import test_first
from tests.worker.test_first import bodies, called, chooses, outcome, reply, start, work

flowfabric_app = test_first.flowfabric_app


async def test_check_plays_a_choice_and_names_a_branch_that_is_gone(ff: Lab) -> None:
    """Before and after the choice the run goes on with its own code. Without the chosen branch it fails for good."""

    async def played() -> Any:
        return await asyncio.to_thread(
            play, await read_history(ff.backend, run.id, ff.clock.now_ms()), chooses
        )

    run = await start(ff, reply)
    assert (await played()).message == "waits for 'review'"
    await run.signal("review", "yes")
    assert (await played()).outcome == "goes_on"
    bodies.append(lambda ctx: ctx.first("reply", verdict=ctx.wait_for_signal("review"), late="3d"))
    found = await played()
    assert found.outcome == "fails" and "has chosen 'answer' as the first of reply" in found.message
    with pytest.raises(TaskFailed) as failed:
        await run.result()
    assert failed.value.category == "choice_changed"


async def test_check_takes_a_choice_without_work_for_no_former_step(ff: Lab) -> None:
    """Unchanged code may cancel its branch sooner than before. The worker does not warn of it either."""

    async def ready() -> None:
        called["ready"] += 1

    async def body(ctx: Context) -> Any:
        if not called["ready"]:
            await ctx.first("quick", ready=ready(), late="1h")
        await ctx.wait_for_signal("review")
        return await ctx.step("pay", work, "pay", 1)

    run = await start(ff, body)
    assert "first of quick: at once" in [step.name for step in await run.steps()]
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.PAUSED))
    await run.signal("review")
    history = await read_history(ff.backend, run.id, ff.clock.now_ms())
    assert (await asyncio.to_thread(play, history, chooses)).message == "does 'pay'"
    await ff.backend.lane.set_state(LaneSetState(lane="default", state=LaneState.ACTIVE))
    assert (await outcome(run), await run.log()) == ("pay", [])
