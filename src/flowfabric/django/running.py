"""The workers' app: the tasks of a project, inside Django's connections and signals."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import asyncio
import copy
import importlib
import logging
import os
import socket
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from inspect import Parameter, Signature
from traceback import format_exception
from types import MappingProxyType
from typing import Any, Final

import django
from asgiref.sync import ThreadSensitiveContext, iscoroutinefunction, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, connections
from django.utils.module_loading import module_has_submodule

from flowfabric.contract import ids
from flowfabric.contract.errors import InvalidInput
from flowfabric.contract.execution import ExecutionComplete, ExecutionFail
from flowfabric.contract.lease import Lease
from flowfabric.django.arguments import SCHEDULING, find_named, options_of
from flowfabric.django.backend import BACKEND_VARIABLE, DECLARED, Backend, find_backends
from flowfabric.django.interface import (
    Task,
    TaskContext,
    TaskError,
    TaskResult,
    TaskResultStatus,
    normalize_json,
    task_backends,
    task_finished,
    task_started,
)
from flowfabric.django.results import PRIORITY_DEFAULT, as_enqueued, error_of, instant, result_of, set_fields
from flowfabric.payloads.reading import read_input
from flowfabric.telemetry import log
from flowfabric.telemetry.exception_texts import name_class
from flowfabric.worker import App, Context, SyncContext
from flowfabric.worker.attempt import CURRENT, Attempt
from flowfabric.worker.task import AnyTask

_LOG: Final = log.get_logger("flowfabric.django")
_OF_EVERY_RUNNER: Final = (
    Parameter("ctx", Parameter.POSITIONAL_OR_KEYWORD),
    Parameter("args", Parameter.KEYWORD_ONLY, default=()),
    Parameter("kwargs", Parameter.KEYWORD_ONLY, default=MappingProxyType({})),
)
_RECEIVERS: Final = ThreadPoolExecutor(32, "flowfabric-receiver")
"""Slow receivers of `task_finished` must not take the threads that the event loop needs."""
_root_logging: Final[list[tuple[list[logging.Handler], int]]] = []


def keep_logging() -> None:
    """Have `app_of` put back the root handlers of the setting LOGGING, which the command line replaces before."""
    config = settings.LOGGING if isinstance(settings.LOGGING, dict) else {}
    if logging.root.handlers and {"root", ""} & {*config, *config.get("loggers", ())}:
        _root_logging.append((logging.root.handlers[:], logging.root.level))


def app_of() -> App:
    """Make an app of the project's tasks."""
    if not apps.ready:
        with _outside_of_the_loop():
            django.setup()
    if _root_logging:
        logging.root.handlers, level = _root_logging.pop()
        logging.root.setLevel(level)
    alias = os.environ.get(BACKEND_VARIABLE)
    served = {each.alias for each in find_backends(alias)} if alias else None
    app = App("django")
    make_task: Any = app.task
    with _outside_of_the_loop():
        tasks = find_tasks()
    for task in tasks:
        options = options_of(task)
        if served is not None and task.backend not in served:  # its own store has its schedule
            options = {name: value for name, value in options.items() if name not in SCHEDULING}
        made = make_task(
            _runner(task),
            name=task.module_path,
            lane=task.queue_name,
            priority=task.priority + PRIORITY_DEFAULT,
            **options,
        )
        made.on_end = partial(_announce_end, task, made)
        made.around_thread = _with_fresh_connections
        made.after_failed_step = _close_broken_connections
    if not app.tasks:
        raise ImproperlyConfigured(
            "no installed application has a module `tasks` with a task for flowfabric.django.Backend"
        )
    return app


@contextmanager
def _outside_of_the_loop() -> Generator[None]:
    """Hide the event loop of a command. Forms and views may query at import, which Django refuses inside of one."""
    loop = asyncio._get_running_loop()
    if loop is not None:
        asyncio.set_event_loop(loop)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)


def find_tasks() -> list[Task]:
    """Return the tasks in the modules `tasks`, and all others that the applications and their views import.

    Tasks of other kinds of backends are among them, as `using(backend=...)` may send them here.
    """
    found: dict[str, Task] = {}
    foreign: dict[str, Task] = {}
    alias = find_backends(os.environ.get(BACKEND_VARIABLE))[0].alias
    for config in apps.get_app_configs():
        if config.module is not None and module_has_submodule(config.module, "tasks"):
            module = importlib.import_module(f"{config.name}.tasks")
            for task in tuple(vars(module).values()):
                if not isinstance(task, Task):
                    continue
                if isinstance(task_backends[task.backend], Backend):
                    found.setdefault(task.module_path, task)
                elif _has_valid_names(task):
                    foreign.setdefault(task.module_path, set_fields(copy.copy(task), backend=alias))
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        try:
            importlib.import_module(urls)
        except Exception as error:  # views may need a library that only web servers have
            _LOG.warning(
                "urls_not_imported", error=repr(error), hint="tasks that only views import do not run"
            )
    return list((foreign | DECLARED | found).values())


def _has_valid_names(task: Task) -> bool:
    try:
        ids.check_name(task.module_path, "kind")
        ids.check_lane(task.queue_name)
    except InvalidInput:
        return False
    return True


def _with_fresh_connections(function: Callable[[], Any]) -> Any:
    """Run a step in a thread of a pool, which would keep a broken connection for ever."""
    close_old_connections()
    try:
        return function()
    finally:
        close_old_connections()


def _close_broken_connections() -> None:
    """Give the next try a new connection. A sound one stays: the task may have a cursor or a transaction open."""
    for each in connections.all(initialized_only=True):
        is_suspect = each.errors_occurred and each.connection is not None and not each.in_atomic_block
        if is_suspect and not each.is_usable():
            each.close()


def _runner(task: Task) -> Callable[..., Any]:
    def run(ctx: SyncContext, **whole: Any) -> Any:
        args, kwargs = _begin(task, ctx, whole)
        try:
            return normalize_json(task.func(*args, **kwargs))
        finally:
            close_old_connections()

    async def run_async(ctx: Context, **whole: Any) -> Any:
        # A thread of its own, as a request has under ASGI. Else all tasks would use, and close, one connection.
        async with ThreadSensitiveContext():
            try:
                args, kwargs = await sync_to_async(_begin)(task, ctx, whole)
                return normalize_json(await task.func(*args, **kwargs))
            finally:
                await sync_to_async(connections.close_all)()

    runner: Any = run_async if iscoroutinefunction(task.func) else run
    runner.__signature__ = Signature([*_OF_EVERY_RUNNER, *find_named(task)])
    runner.__annotations__ |= {"args": tuple[Any, ...], "kwargs": Mapping[str, Any]}
    runner.__doc__ = task.func.__doc__
    return runner


def _begin(
    task: Task, ctx: Context | SyncContext, whole: Mapping[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Send `task_started`, and return the arguments."""
    close_old_connections()
    attempt = CURRENT.get()
    assert attempt is not None, "a worker runs it"
    result = _result_so_far(task, attempt.lease, whole)
    if not ctx.is_resumed:
        task_started.send(type(task.get_backend()), task_result=result)
    context = [TaskContext(task_result=result)] if task.takes_context else []
    return [*context, *result.args], result.kwargs


def _result_so_far(task: Task, lease: Lease, whole: Mapping[str, Any]) -> TaskResult:
    began = instant(lease.granted_at_ms)
    return result_of(
        as_enqueued(task, task.backend, lease.lane, lease.priority),
        lease.execution_id,
        whole,
        status=TaskResultStatus.RUNNING,
        enqueued_at=instant(lease.created_at_ms),
        started_at=began,
        last_attempted_at=began,
        worker_ids=[socket.gethostname()] * (lease.attempt_index + 1),
    )


async def _announce_end(
    task: Task, own: AnyTask, attempt: Attempt, end: ExecutionComplete | ExecutionFail
) -> None:
    """Send `task_finished` for a run that the store has ended."""
    result = _result_so_far(task, attempt.lease, own.signature.decode(await read_input(attempt.lease)))
    raised = attempt.outcome.error if attempt.outcome is not None else None
    if isinstance(end, ExecutionComplete):
        set_fields(result, status=TaskResultStatus.SUCCESSFUL, _return_value=own.decode_result(end.result))
    else:
        error = error_of(end) if raised is None else _describe(raised)
        set_fields(result, status=TaskResultStatus.FAILED, errors=[error])
    set_fields(result, finished_at=datetime.now(UTC))
    await sync_to_async(_send_finished, thread_sensitive=False, executor=_RECEIVERS)(result, raised)


def _describe(error: BaseException) -> TaskError:
    path = name_class(type(error))
    return TaskError(exception_class_path=path, traceback="".join(format_exception(error)))


def _send_finished(result: TaskResult, raised: BaseException | None) -> None:
    """Call the receivers while the task's exception is handled: Django's own logs it. Their errors are logged."""
    send = partial(task_finished.send_robust, type(result.task.get_backend()), task_result=result)
    try:
        if raised is not None:
            raise raised
    except BaseException:
        send()
    else:
        send()
    finally:
        close_old_connections()
