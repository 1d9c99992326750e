"""`StillWaiting` comes as soon as a run waits for the test, whatever came before, and when it is held for good."""

from __future__ import annotations

import asyncio

import pytest

from flowfabric import App, Context, TaskExpired
from flowfabric.contract.ids import Lane
from flowfabric.contract.lane import LaneSetState
from flowfabric.contract.limits import SUSPENSION_PAGE_MAX
from flowfabric.contract.states import LaneState
from flowfabric.testing import StillWaiting, lab

app = App("waiting")


@pytest.fixture
def flowfabric_app() -> App:
    return app


@app.task
async def asks_later(ctx: Context, after_s: int) -> None:
    for name in ("first", "second"):
        await ctx.sleep(name, after_s)
    await ctx.wait_for_signal("review", timeout="1d")


@pytest.mark.parametrize("after_s", [1, 3_600, 400 * 86_400])
@pytest.mark.parametrize("sleeping", [0, SUSPENSION_PAGE_MAX])
def test_a_wait_after_sleeps(ff, after_s, sleeping) -> None:
    """Also behind a whole page of older runs, and after more time than changes are kept for."""
    for _ in range(sleeping):
        ff.submit(asks_later, after_s=3 * after_s)
    run, began = ff.submit(asks_later, after_s=after_s), ff.now()
    with pytest.raises(StillWaiting, match="review"):
        run.result()
    assert ff.now() - began == pytest.approx(2 * after_s, abs=0.5)


@app.task
async def work(tenant: str = "acme") -> str:
    return tenant


@app.task
async def calls(ctx: Context, limit_s: int | None = None, nap_s: int = 1) -> str:
    called = ctx.call(work.using(quota="missing"))
    if limit_s:
        return (await ctx.first("race", called=called, late=limit_s))[0]
    return (await asyncio.gather(called, ctx.call(naps, seconds=nap_s)))[0]


@app.task
async def naps(ctx: Context, seconds: int) -> None:
    await ctx.sleep("nap", seconds)


@app.task(schedule="15m")
async def ticks() -> None: ...


def in_a_workflow():
    flow = app.workflow("two")
    return flow.add(work, tenant=flow.add(work.using(quota="missing")).result)


@pytest.fixture(params=[False, True], ids=["quiet", "ticking"])
def ticking(request, monkeypatch) -> bool:
    """With a schedule the clock always has a next timer."""
    monkeypatch.setattr(lab, "PATIENCE", 3)
    return request.param


async def set_limits(ff, ticking) -> None:
    if ticking:
        await ff.start_schedules()
    await ff.client.quotas.set("closed", max_running=0)
    await ff.client.quotas.set("slow", rate="1/6h")
    await ff.client.quotas.set("single", max_running=1)
    await ff.client.budgets.set("empty", {"tokens": 0}, per="tenant")
    await ff.client.budgets.set("daily", {"tokens": 10}, reset="6h")
    await ff.client.budgets.set("once", {"tokens": 10})
    await ff.client.stores.lane.set_state(LaneSetState(lane=Lane("paused"), state=LaneState.PAUSED))


@app.task
async def spends(ctx: Context) -> None:
    await ctx.usage.report(tokens=10)


@app.task
async def holds() -> None:
    await asyncio.sleep(6 * 3_600)  # sleeps: by the clock of the test


@pytest.mark.parametrize(
    ("before", "task", "reason"),
    [
        (work, work.using(quota="missing"), "quota missing does not exist"),
        (work, work.using(quota="closed"), "lets nothing run"),
        (work, work.using(budget="empty"), "too little left"),
        (work, work.using(budget="daily", estimate={"tokens": 11}), "too little left for 11"),
        (spends.using(budget="once"), work.using(budget="once"), "too little left"),
        (work, work.using(queue="paused"), "queue paused is paused"),
        (work, "stranger", "no live worker runs task stranger"),
        (work, calls, "work waits: quota missing"),
        (work, in_a_workflow(), "work waits: quota missing"),
    ],
)
async def test_a_run_that_is_held_for_good(ff, ticking, before, task, reason) -> None:
    await set_limits(ff, ticking)
    other, began = await ff.submit(before), ff.now()
    with pytest.raises(StillWaiting, match=reason):
        await (await ff.submit(task)).result()
    assert ff.now() - began < 86_400
    assert await other.state == "completed"


@pytest.mark.parametrize(
    ("before", "limit"),
    [(work, {"quota": "slow"}), (holds, {"quota": "single"}), (spends, {"budget": "daily"})],
)
async def test_a_limit_that_time_frees_is_waited_for(ff, ticking, before, limit) -> None:
    await set_limits(ff, ticking)
    await ff.submit(before.using(**limit))
    began = ff.now()
    assert await (await ff.submit(work.using(**limit))).result() == "acme"
    assert 3 * 3_600 < ff.now() - began < 7 * 3_600


@app.task(rate="1/h")
async def hourly() -> None: ...


@app.task(budget="daily", estimate={"tokens": 10})
async def costly(ctx: Context) -> None:
    await ctx.usage.report(tokens=10)


@app.task(quota="single")
async def backs_off(ctx: Context) -> None:
    await ctx.back_off("1h")


@pytest.mark.parametrize(("task", "hours"), [(hourly, 1), (costly, 6), (backs_off, 1)])
async def test_the_clock_stops_where_a_limit_has_room(ff, task, hours) -> None:
    """Runs behind a limit of their task have no timer."""
    await set_limits(ff, ticking=False)
    runs, began = [await ff.submit(task) for _ in range(4)], ff.now()
    await ff.advance(hours=2.5 * hours)
    assert sorted([await run.state for run in runs]) == ["completed"] * 3 + ["waiting"]
    for run in runs:
        await run.result()
    assert ff.now() - began == pytest.approx(3 * hours * 3_600, rel=0.1)


async def test_a_time_limit_ends_a_run_that_is_held(ff, ticking) -> None:
    await set_limits(ff, ticking)
    with pytest.raises(TaskExpired):
        await (await ff.submit(work.using(quota="missing", deadline="3h"))).result()
    assert await (await ff.submit(calls, limit_s=3 * 3_600)).result() == "late"


async def test_a_hold_counts_once_the_other_calls_have_ended(ff, ticking) -> None:
    await set_limits(ff, ticking)
    began = ff.now()
    with pytest.raises(StillWaiting, match="quota missing"):
        await (await ff.submit(calls, nap_s=3 * 3_600)).result()
    assert ff.now() - began > 3 * 3_600
