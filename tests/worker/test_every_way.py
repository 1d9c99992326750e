"""Options hold for a run in whichever way it is started, and for no other run."""

from __future__ import annotations

import pytest

from flowfabric import App, Context, ExecutionPolicy, Misuse
from flowfabric.contract.execution import ExecutionList
from flowfabric.contract.relations import FLOW_LANE
from flowfabric.telemetry.trace import continue_trace

app = App("ways")
TRACE, INNER_TRACE = (f"00-{digit * 32}-{'2' * 16}-01" for digit in "13")
chosen, seen = {}, []


@pytest.fixture
def flowfabric_app() -> App:
    chosen.clear()
    seen.clear()
    return app


@app.task(queue="own", priority=7, retries=2, timeout="9s", deadline="1h", budget="own")
async def work(ctx: Context, number: int = 0) -> None:
    await ctx.usage.report(calls=1)
    seen.append((ctx.execution_id, ctx.traceparent))


def workflow(task, members: int = 1):
    flow = app.workflow("whole", budget=chosen.get("of_workflow"))
    last = flow.add(task, number=1)
    return last if members == 1 else flow.after(last).add(nothing)


@app.task
async def nothing() -> None: ...


async def trigger(client, task):
    await client.schedules.set(task, "@yearly")
    await client.schedules.trigger("work")


BY_CLIENT = {
    "submit": lambda client, task: client.submit(task),
    "submit_many": lambda client, task: client.submit_many(task, [{}]),
    "workflow": lambda client, task: client.submit(workflow(task)),
    "schedule": trigger,
}
BY_TASK = {
    "ctx.call": lambda ctx, task: ctx.call(task),
    "ctx.submit": lambda ctx, task: ctx.submit(task),
    "ctx.race": lambda ctx, task: ctx.race([task]),
    "ctx.map": lambda ctx, task: ctx.map(task, [1]),
    "called workflow": lambda ctx, task: ctx.call(workflow(task)),
    "called workflow of two": lambda ctx, task: ctx.call(workflow(task, 2)),
}
WAYS = [*BY_CLIENT, *BY_TASK]


@app.task(budget="caller")
async def caller(ctx: Context, way: str) -> None:
    with continue_trace(INNER_TRACE):
        await BY_TASK[way](ctx, chosen["task"])


async def start(ff, way: str, task):
    """Run the task once; return its description, and the budgets that it has spent from."""
    chosen["task"] = task
    await ff.submit(nothing)  # the worker publishes its tasks
    for name in ("own", "other", "caller", "whole"):
        await ff.client.budgets.set(name, {"calls": 10})
    with continue_trace(TRACE):
        await (BY_CLIENT[way](ff.client, task) if way in BY_CLIENT else ff.client.submit(caller, way))
    await ff.advance(seconds=1)
    ((run_id, _),) = seen
    spent = {each.budget_id for each in await ff.client.budgets.list() if each.used.get("calls")}
    assert ("caller" in spent) == (way in BY_TASK)
    return await ff.client.run(run_id).describe(), spent - {"caller"}


@pytest.mark.parametrize("way", [way for way in WAYS if way != "ctx.map"])
async def test_a_name_brings_the_options_of_its_task(ff, way) -> None:
    run, spent = await start(ff, way, "work")
    assert (run.lane, run.priority, spent) == ("own", 7, {"own"})
    assert run.policy.retry_policy.max_retries == 2
    assert run.policy.timeout_policy == work.defaults.policy.timeout_policy


@pytest.mark.parametrize("way", WAYS)
async def test_options_of_the_run_and_of_its_surroundings(ff, way) -> None:
    chosen["of_workflow"] = "whole"
    task = work.using(queue="default", priority=3, tags={"a.b": "c"}, budget="other")
    task = task.using(policy=ExecutionPolicy(max_replay_count=1), fairness_key="ada", weight=2)
    run, spent = await start(ff, way, task)
    assert (run.lane, run.priority, run.tags["a.b"]) == ("default", 3, "c")
    assert (run.fairness_key, run.weight) == ("ada", 2)
    assert (run.policy.max_replay_count, run.policy.retry_policy.max_retries) == (1, 2)
    assert spent == ({"other", "whole"} if "workflow" in way else {"other"})
    assert seen[0][1] == (INNER_TRACE if way in BY_TASK else None if way == "schedule" else TRACE)


@app.task
async def unlimited(ctx: Context, tenant: str = "acme") -> None:
    await ctx.usage.report(calls=1)


@pytest.mark.parametrize("budget", ["of-the-run", "of-the-workflow", "lane:default", "namespace"])
async def test_a_default_counts_as_its_value_in_each_budget(ff, budget) -> None:
    await ff.client.budgets.set(budget, {"calls": 2}, per="tenant")
    task = unlimited.using(budget=budget) if budget == "of-the-run" else unlimited
    for arguments in ({}, {"tenant": "acme"}, {}):
        flow = app.workflow("whole", budget=budget if budget == "of-the-workflow" else None)
        last = await (await ff.submit(flow.add(task, **arguments))).part("unlimited")
        await ff.advance(seconds=1)
    spent = await ff.client.budgets.usage(budget, by="value")
    assert [(each.name, each.used) for each in spent] == [("acme", {"calls": 2})]
    assert (await ff.client.run(last.id).describe()).waiting.reason == "budget_exhausted"


@app.task
async def nap(ctx: Context, hours: int) -> int:
    await ctx.sleep("nap", hours * 3_600)
    return hours


@app.task
async def naps(ctx: Context) -> list[int]:
    return await ctx.map(nap, [1, 2])


for namesake in ("call", "join", "night"):
    app.task(name=namesake, deadline="1m", keep="1s", max_running=1)(nothing.function)


async def test_workflows_and_maps_take_no_options_from_tasks_of_their_name(ff) -> None:
    run = await ff.submit(app.workflow("night").add(naps))
    assert await run.result() == [1, 2]
    await ff.advance(days=1)
    page = await ff.backend.execution.list(ExecutionList(lane=FLOW_LANE))
    assert sorted(each.kind for each in page.executions) == ["call", "join", "night"]


@pytest.mark.parametrize("option", ["quota", "budget", "retry_on", "requires"])
def test_a_set_of_names_has_one_order(option) -> None:
    """Otherwise the same submit from another process is a conflict under its key."""
    one, other = (
        App().task(retries=1, **{option: names})(nothing.function) for names in ({*"abcdefgh"}, [*"abcdefgh"])
    )
    assert one.defaults == other.defaults


async def test_a_workflow_is_refused_where_only_a_task_fits(ff) -> None:
    with pytest.raises(Misuse, match="a task that calls it"):
        await ff.client.schedules.set(workflow(work), "@daily")
