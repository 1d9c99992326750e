"""The workers' app: the tasks of all installed applications, inside Django's connections and signals."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import importlib
import socket
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from traceback import format_exception
from types import MappingProxyType
from typing import Any, Final

import django
from asgiref.sync import iscoroutinefunction, sync_to_async
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections
from django.utils.module_loading import module_has_submodule

from flowfabric.contract.states import FailureClass
from flowfabric.django.backend import PRIORITY_DEFAULT, Backend, result_of
from flowfabric.django.interface import (
    Task,
    TaskContext,
    TaskError,
    TaskResultStatus,
    normalize_json,
    task_backends,
    task_finished,
    task_started,
)
from flowfabric.worker import App, Context, SyncContext
from flowfabric.worker.errors import HandlerError

Arguments = tuple[Any, ...]
Keywords = Mapping[str, Any]
NO_KEYWORDS: Final[Keywords] = MappingProxyType({})


def app_of() -> App:
    """Make an app of the tasks in the module `tasks` of each installed application."""
    if not apps.ready:
        django.setup()
    for config in apps.get_app_configs():
        if config.module is not None and module_has_submodule(config.module, "tasks"):
            importlib.import_module(f"{config.name}.tasks")
    app = App("django")
    make_task: Any = app.task
    for config in apps.get_app_configs():
        module = getattr(config.module, "tasks", None)
        for task in tuple(vars(module).values()) if module is not None else ():
            if isinstance(task, Task) and task.module_path not in app.tasks and _is_ours(task):
                options: Any = getattr(task, "options", {})
                make_task(
                    _runner(task),
                    name=task.module_path,
                    lane=task.queue_name,
                    priority=task.priority + PRIORITY_DEFAULT,
                    **options,
                )
    if not app.tasks:
        raise ImproperlyConfigured(
            "no installed application has a module `tasks` with a task for flowfabric.django.Backend"
        )
    return app


def _is_ours(task: Task) -> bool:
    return isinstance(task_backends[task.backend], Backend)


def _runner(task: Task) -> Callable[..., Any]:
    # By a schedule, a task runs without arguments.
    def run(ctx: SyncContext, args: Arguments = (), kwargs: Keywords = NO_KEYWORDS) -> Any:
        attempt = _Attempt(ctx, task, args, kwargs)
        given = attempt.begin()
        try:
            value = normalize_json(task.func(*given, **kwargs))
        except Exception as error:
            attempt.end(error)
            raise
        attempt.end(None, value)
        return value

    async def run_async(ctx: Context, args: Arguments = (), kwargs: Keywords = NO_KEYWORDS) -> Any:
        attempt = _Attempt(ctx, task, args, kwargs)
        given = await sync_to_async(attempt.begin)()
        try:
            value = normalize_json(await task.func(*given, **kwargs))
        except Exception as error:
            await sync_to_async(attempt.end)(error)
            raise
        await sync_to_async(attempt.end)(None, value)
        return value

    return run_async if iscoroutinefunction(task.func) else run


class _Attempt:
    """An attempt at a task, as Django sees it."""

    def __init__(self, ctx: Context | SyncContext, task: Task, args: Arguments, kwargs: Keywords) -> None:
        self._ctx = ctx
        self._args = args
        now = datetime.now(UTC)
        self._result = result_of(
            task.backend,
            task,
            ctx.execution_id,
            {"args": list(args), "kwargs": dict(kwargs)},
            status=TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            worker_ids=[socket.gethostname()] * (ctx.attempt + 1),
        )

    def begin(self) -> Arguments:
        """Say that it starts, and return the arguments."""
        close_old_connections()
        if not self._ctx.is_resumed:
            self._send(task_started.send)
        takes_context = self._result.task.takes_context
        return (TaskContext(task_result=self._result), *self._args) if takes_context else self._args

    def end(self, error: Exception | None, value: object = None) -> None:
        """Say that it has finished, unless another attempt follows."""
        close_old_connections()
        if error is None:
            self._set(status=TaskResultStatus.SUCCESSFUL, finished_at=datetime.now(UTC), _return_value=value)
        else:
            kind = type(error)
            path = f"{kind.__module__}.{kind.__qualname__}"
            self._result.errors.append(
                TaskError(exception_class_path=path, traceback="".join(format_exception(error)))
            )
            is_final = isinstance(error, HandlerError) and error.failure_class is FailureClass.PERMANENT
            if self._ctx.retry_count < self._ctx.max_retries and not is_final:
                return
            self._set(status=TaskResultStatus.FAILED, finished_at=datetime.now(UTC))
        self._send(task_finished.send_robust)  # a receiver's error is logged: it must not repeat the task

    def _set(self, **fields: Any) -> None:
        for name, value in fields.items():
            object.__setattr__(self._result, name, value)  # as Django's own backends do

    def _send(self, send: Any) -> None:
        send(type(self._result.task.get_backend()), task_result=self._result)
