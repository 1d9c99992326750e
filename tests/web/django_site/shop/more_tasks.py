"""Tasks that fail, wait and look around: they are added to those of the page."""

import flowfabric
from flowfabric.django import task
from flowfabric.django.interface import TaskContext, task as own_task, task_finished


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


@task(schedule="0 6 1 1 *", timezone="Europe/Berlin")
def greet() -> None:
    """Wish a happy new year."""


def double(number: int) -> int:
    """Return twice as much."""
    return 2 * number


@task_finished.connect
def look_at_result(task_result, **_) -> None:
    """Fail a task whose receivers do not get its result."""
    try:
        assert task_result.task.name != "sees" or task_result.return_value == [1, True, 8]
    except Exception as error:
        raise SystemExit(1) from error  # other errors are only logged


@task_finished.connect
def broken_receiver(**_) -> None:
    raise RuntimeError("a receiver's error fails no task")
