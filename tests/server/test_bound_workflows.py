"""Bound tokens with workflows, calls and schedules: all of their own work runs, and none of others."""

from functools import partial

import pytest

from flowfabric import App, Context, PermanentError, TaskFailed, connect
from flowfabric.contract.errors import ExecutionNotFound, Forbidden
from flowfabric.contract.execution import ExecutionCreate, ExecutionList
from flowfabric.contract.flow import FlowAdd, FlowCreate
from flowfabric.contract.ids import mint_uuid
from flowfabric.contract.lease import NO_KIND, LeaseClaim
from flowfabric.contract.operations import OPERATIONS
from flowfabric.contract.policies import KindDefaults
from flowfabric.contract.schedule import SchedulePublish, ScheduleSet, TaskSchedule
from flowfabric.contract.worker import TaskDescription, WorkerList, WorkerRegister
from flowfabric.worker import Worker

ALL, MAIL, ACME = (f"{name}-{'s' * 20}" for name in ("all", "mail", "acme"))
app, billing = App("mail"), App("billing")


@billing.task
async def bill(number: int = 0) -> None:
    pass


@app.task(name="mail.send")
async def send(number: int = 0) -> int:
    if number < 0:
        raise PermanentError("no such letter")
    return number


@app.task(name="mail.all")
async def send_all(ctx: Context) -> list[object]:
    flow = app.workflow("letters")
    raced = flow.first([flow.add(send, 3), flow.add(send, 3)])
    sent, failed = await ctx.map(send, [4, -1], return_exceptions=True)
    return [await ctx.map(send, [1, 2]), await ctx.call(flow.add(send, raced.result)), sent, str(failed)]


@app.task(name="mail.bill")
async def send_bill(ctx: Context, how: str) -> None:
    await (ctx.call(bill) if how == "call" else ctx.map(bill, [1, 2]))


@pytest.fixture
async def site(start):
    return await start(tokens=f"{ALL},{MAIL} task=mail.*,{ACME} namespace=acme")


@pytest.fixture
async def mail(site):
    """A client and a worker with the token for `mail.*`. No run of another task may exist at the end."""

    async with connect(site.url, token=MAIL) as ff, Worker(ff.stores, app):
        yield ff
    assert not (await site.backend.execution.list(ExecutionList(kind="bill"))).executions


async def test_a_worker_maps_and_calls_its_own_tasks(mail):
    *results, failure = await (await mail.submit(send_all)).result(timeout=30)
    assert results == [[1, 2], 3, 4] and "no such letter" in failure


@pytest.mark.parametrize("how", ["call", "map"])
async def test_a_worker_calls_no_other_task(mail, how):
    with pytest.raises(TaskFailed, match=r"this token is for the task mail\.\*"):
        await (await mail.submit(send_bill, how)).result(timeout=30)


async def test_a_worker_asks_for_the_leases_of_a_lost_answer(mail):
    """It repeats the claim for no task, so that nothing new is leased."""
    claim = LeaseClaim(worker_id="w", worker_instance="1", lanes=("default",), kinds=(NO_KIND,))
    assert not (await mail.stores.lease.claim(claim)).leases


async def test_a_workflow_has_no_other_task(mail):
    flow = app.workflow("mail.flow")
    assert await (await mail.submit(flow.map(send, [1, 2]))).result(timeout=30) == [1, 2]
    with pytest.raises(Forbidden):
        await mail.submit(flow.add(bill))


@pytest.mark.parametrize("token", [MAIL, ACME])
async def test_a_workflow_adopts_no_run_of_others(site, token):
    """Its cancel would end that run, and its edges would pass the result on."""
    async with connect(site.url, token=token) as ff:
        flow = (await ff.stores.flow.create(FlowCreate(flow_kind="mail.flow"))).flow_id
        own, other = (flow[:-36] + mint_uuid() for _ in range(2))
        await ff.stores.execution.create(ExecutionCreate(execution_id=own, kind="mail.send"))
        await site.backend.execution.create(ExecutionCreate(execution_id=other, kind="bill"))
        with pytest.raises(ExecutionNotFound):
            await ff.stores.flow.add(FlowAdd(flow_id=flow, execution_id=other))
        assert (await ff.stores.flow.add(FlowAdd(flow_id=flow, execution_id=own))).node_count == 1


async def test_the_schedule_of_another_task_stays(site, mail):
    yearly = partial(ScheduleSet, expression="@yearly")
    await site.backend.schedule.set(yearly(name="bills", kind="bill"))
    with pytest.raises(Forbidden):
        await mail.stores.schedule.set(yearly(name="bills", kind="mail.send"))
    for kind, status in (("mail.send", "created"), ("mail.all", "changed")):
        assert (await mail.stores.schedule.set(yearly(name="letters", kind=kind))).status == status


async def test_a_command_without_its_optional_run_concerns_all_tasks(mail):
    grant, report = (OPERATIONS[name].command for name in ("lease.grant", "budget.report_usage"))
    with pytest.raises(Forbidden):
        await mail.stores.lease.grant(grant(worker_id="w", worker_instance="1", lanes=("default",)))
    with pytest.raises(Forbidden):
        await mail.stores.budget.report_usage(report(budget_id="b", usage={"tokens": 1}))


@pytest.mark.parametrize(
    "other",
    [
        {"kinds": ("mail.send", "bill")},
        {"defaults": (KindDefaults(kind="bill", lane="nowhere"),)},
        {"tasks": (TaskDescription(kind="bill", about="Something else."),)},
    ],
)
async def test_a_worker_publishes_nothing_for_other_tasks(site, other) -> None:
    own = {"worker_id": "w", "worker_instance": "w", "lanes": ("default",), "kinds": ("mail.send",)}
    async with connect(site.url, token=MAIL) as ff:
        with pytest.raises(Forbidden):
            await ff.stores.worker.register(WorkerRegister(**own | other))


async def test_a_worker_publishes_no_schedule_over_that_of_another_task(site) -> None:
    async with connect(site.url, token=ALL) as admin, connect(site.url, token=MAIL) as ff:
        await admin.stores.schedule.set(ScheduleSet(name="mail.send", kind="bill", expression="@daily"))
        own = (TaskSchedule(kind="mail.send", expression="@daily"),)
        with pytest.raises(Forbidden):
            await ff.stores.schedule.publish(
                SchedulePublish(publisher="mail", kinds=("mail.send",), schedules=own)
            )


async def test_workers_are_listed_with_the_tokens_tasks_alone(site) -> None:
    async with connect(site.url, token=ALL) as admin, connect(site.url, token=MAIL) as ff:
        for name, kinds in (("both", ("bill", "mail.send")), ("other", ("bill",))):
            await admin.stores.worker.register(
                WorkerRegister(worker_id=name, worker_instance=name, lanes=("default",), kinds=kinds)
            )
        assert [each.kinds for each in (await ff.stores.worker.list(WorkerList())).workers] == [
            ("mail.send",)
        ]
