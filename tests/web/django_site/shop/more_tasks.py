"""Tasks that fail, wait and look around: they are added to those of the page."""

import asyncio
import json
import time
from pathlib import Path

from django.db import connection
from django.dispatch import receiver

import flowfabric
from flowfabric.django import Backend, task
from flowfabric.django.interface import TaskContext, task as own_task, task_finished
from shop.models import Order


@task(retries=1, backoff="1ms", queue_name="mail")
def fails(text: str) -> None:
    """Fail at each attempt."""
    raise ValueError(text)


@own_task(takes_context=True)
async def sees(context: TaskContext, number: int) -> list[object]:
    """Say what a task knows of itself, and do a step."""
    ctx = flowfabric.current_context()
    assert isinstance(ctx, flowfabric.Context)
    is_known = context.task_result.id == ctx.execution_id
    return [context.attempt, is_known, await ctx.step("double", double, number)]


@task(retries=0)
async def reads_on() -> int:
    """Hold a cursor open while another async task begins and ends."""
    count = 0
    async for _ in Order.objects.aiterator(chunk_size=1):
        other, count = await sees.aenqueue(1), count + 1
        while not other.is_finished:
            await asyncio.sleep(0.02)  # sleeps: the worker runs it by the real clock
            await other.arefresh()
    return count


@task(retries=0)
async def outlasts_its_connections() -> None:
    """Each step loses its connection, as by a restart of the database. Threads of steps are used again."""

    def query() -> None:
        Order.objects.count()
        connection.connection.close()

    for number in range(20):
        await flowfabric.current_context().step(str(number), query)


@task(retries=0)
def tries_again() -> None:
    """A step's second try has a new connection if the first has lost its own. A sound one stays, with its cursors."""
    tries = flowfabric.current_context().using(retries=1, backoff=0)
    seen = []

    def query(statement: str) -> None:
        with connection.cursor() as cursor:
            seen.append(connection.connection)
            cursor.execute(statement if len(seen) % 2 else "SELECT 1")

    tries.step("lost", query, "SELECT pg_terminate_backend(pg_backend_pid())")
    tries.step("refused", query, "SELECT 1 / 0")
    assert seen[0] is not seen[1] is seen[2] is seen[3]


@task(schedule="0 6 1 1 *", timezone="Europe/Berlin")
def greet() -> None:
    """Wish a happy new year."""


def double(number: int) -> int:
    """Return twice as much."""
    return 2 * number


class OutOfStock(Exception):
    """An exception of the project."""


@task(retries=2, backoff="1ms", retry_on=["later"])
def ends(how: str) -> object:
    """End in a way that the function alone cannot judge, or whose traceback is hard to read."""
    match how:
        case "retried":
            raise flowfabric.PermanentError("not yet", category="later")
        case "misuse":
            raise flowfabric.Misuse("is never retried")
        case "large":
            return "x" * 20_000_000
        case "quoting":
            raise OutOfStock('far away:\n  File "a.py", line 1\nKeyError: 1') from ValueError()
        case "group":
            raise ExceptionGroup("both", [ValueError(), KeyError()])
        case _:
            raise SystemExit(1)


@task(timeout="50ms")
def overruns() -> str:
    """Return after the attempt has timed out."""
    while not flowfabric.current_context().is_cancelled:
        time.sleep(0.01)  # sleeps: the worker's timer runs by the real clock
    return "too late"


@task(backend="dummy")
def moves() -> str:
    return "moved"


@task(backend="dummy", queue_name="no name of ours")
def stays() -> None:
    pass


@task(process=True)
def apart() -> str:
    return "in a process"


@task(takes_context=True, run_rate="1/h", per="customer")
def bill(context: TaskContext, order: int, customer: str = "walk-in") -> list[object]:
    seen = context.task_result
    return [order, customer, seen.task.queue_name, seen.task.priority, seen.enqueued_at is not None]


@task(budget="tokens", estimate={"tokens": 10})
def summarize(customer: int, text: str) -> None:
    flowfabric.current_context().report_usage(tokens=10)


@receiver(task_finished, sender=Backend)
def record(task_result, **_) -> None:
    """Write down each signal, and the state that the store has then."""
    stored = task_result.task.get_result(task_result.id)
    is_good = task_result.status == "SUCCESSFUL"
    outcome = task_result.return_value if is_good else task_result.errors[-1].exception_class.__name__
    with Path("finished").open("a") as file:
        file.write(json.dumps([task_result.id, task_result.status, stored.status, outcome]) + "\n")


@receiver(task_finished, sender=Backend)
def broken_receiver(**_) -> None:
    raise RuntimeError("a receiver's error fails no task")
