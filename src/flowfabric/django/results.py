"""Runs and their failures as Django's `TaskResult` and `TaskError`."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import builtins
import copy
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from flowfabric.contract.attempt import Failure
from flowfabric.contract.execution import ExecutionFail
from flowfabric.contract.states import FailureClass
from flowfabric.django.arguments import split_input
from flowfabric.django.interface import Task, TaskError, TaskResult

PRIORITY_DEFAULT: Final = 100
"""Django's priorities go from -100 to 100, and FlowFabric's begin at 0."""


def result_of(task: Task, run_id: str, whole: Mapping[str, Any], **more: Any) -> TaskResult:
    """Make a result of a run with this input. Times that are left out have not come yet."""
    args, kwargs = split_input(task, whole)
    empty = {"enqueued_at": None, "started_at": None, "last_attempted_at": None, "finished_at": None}
    fields: dict[str, Any] = {**empty, "errors": [], "worker_ids": [], **more}
    return TaskResult(task=task, id=run_id, backend=task.backend, args=args, kwargs=kwargs, **fields)


def as_enqueued(task: Task, backend: str, queue: str, priority: int) -> Task:
    """Return a task with the options of one run. `using` would refuse the ones that only an operator can set."""
    return set_fields(
        copy.copy(task), backend=backend, queue_name=queue, priority=priority - PRIORITY_DEFAULT
    )


_RAISED: Final = re.compile(
    r'^( +\| |)  File ".*\n(?:\1  (?!File ").*\n)*\1([A-Za-z_][\w.]*)(?::|$)', re.MULTILINE
)
"""The type of an exception in a traceback, after its last frame."""


def set_fields(frozen: Any, **fields: Any) -> Any:
    """Change a task or result in place, as Django's own backends do, and return it."""
    for name, value in fields.items():
        object.__setattr__(frozen, name, value)
    return frozen


def instant(at_ms: int | None) -> datetime | None:
    """Return a time of the store's clock."""
    return None if at_ms is None else datetime.fromtimestamp(at_ms / 1_000, UTC)


def error_of(failure: Failure | ExecutionFail) -> TaskError:
    """Find the class of a failure's exception. Its traceback may quote others, so the message helps to choose."""
    first = failure.message.partition(":")[0]
    names = [name for _, name in _RAISED.findall(failure.traceback)]
    name = ([each for each in names if each.rpartition(".")[2] == first] or names or [first])[-1]
    if not names or "." not in name:
        found = getattr(builtins, name, None)
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            found = TimeoutError if failure.failure_class is FailureClass.TIMEOUT else Exception
        name = f"builtins.{found.__name__}"
    return TaskError(exception_class_path=name, traceback=failure.traceback or failure.message)
