"""The backend for Django's tasks: enqueues them, in Django's own transaction if it can, and reads their results."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils.module_loading import import_string

from flowfabric.client.blocking import BlockingClient, connect_sync
from flowfabric.client.enqueueing import enqueue_sync
from flowfabric.contract.attempt import Failure
from flowfabric.contract.errors import ExecutionNotFound, InvalidInput
from flowfabric.contract.states import PublicState
from flowfabric.django.interface import (
    BaseTaskBackend,
    Task,
    TaskError,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    normalize_json,
    task_enqueued,
)
from flowfabric.worker import App

PRIORITY_DEFAULT: Final = 100
"""Django's priorities go from -100 to 100, and FlowFabric's begin at 0."""
_STATUS: Final = {
    PublicState.ACTIVE: TaskResultStatus.RUNNING,
    PublicState.SUSPENDED: TaskResultStatus.RUNNING,
    PublicState.COMPLETED: TaskResultStatus.SUCCESSFUL,
    PublicState.FAILED: TaskResultStatus.FAILED,
    PublicState.CANCELLED: TaskResultStatus.FAILED,
    PublicState.EXPIRED: TaskResultStatus.FAILED,
}
OPTIONS: Final = frozenset(inspect.signature(App.task).parameters) - {
    "self",
    "function",
    "name",
    "lane",
    "priority",
    "show",
}
"""Options of `@app.task` for which Django has no name of its own."""
_PLACE: Final = frozenset({"host", "port", "service", "passfile", "target_session_attrs"})
"""Options of a database that lead to it. With the ones for TLS, the store gets them, too."""
_RAISED: Final = re.compile(r"^([A-Za-z_][\w.]*)(?::|$)", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowFabricTask(Task):
    """A task with options of `@app.task`: `@task(retries=3, timeout="5m", schedule="@daily")`."""

    options: Mapping[str, Any] = field(default_factory=dict, hash=False)


class Backend(BaseTaskBackend):
    """`TASKS = {"default": {"BACKEND": "flowfabric.django.Backend", "OPTIONS": {...}}}`.

    - `DATABASE`: one of DATABASES, on Postgres. The store is in it, and tasks are enqueued in its transactions.
    - `URL` and `TOKEN`: a server or store instead; without either, as for `flowfabric.connect_sync`.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @staticmethod
    def task_class(**fields: Any) -> Task:
        """Make a task; what Django has no field for is an option of FlowFabric's."""
        options = {name: fields.pop(name) for name in OPTIONS.intersection(fields)}
        return FlowFabricTask(**fields, options=options)

    @property
    def url(self) -> str | None:
        """Where the store or server is. Django's tests change the database for theirs."""
        database = self.options.get("DATABASE")
        return self.options.get("URL") or (None if database is None else _url_of(database))

    @cached_property
    def client(self) -> BlockingClient:
        """The client that reads results, and enqueues where there is no transaction to do it in."""
        return self._connect()

    def _connect(self) -> BlockingClient:
        return connect_sync(self.url, token=self.options.get("TOKEN"))

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Have `manage.py check` say what cannot work."""
        database = self.options.get("DATABASE")
        if database is None or connections[database].vendor == "postgresql":
            return []
        hint = "Leave DATABASE out, and give the store's URL, such as sqlite:///tasks.db."
        return [
            checks.Error(
                f"Tasks are enqueued in transactions of Postgres, not {database!r}.",
                hint=hint,
                id="flowfabric.E001",
            )
        ]

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Submit a task; in a transaction it exists exactly if that commits."""
        self.validate_task(task)
        given = {"args": normalize_json(list(args)), "kwargs": normalize_json(dict(kwargs))}
        options: dict[str, Any] = {
            "arguments": given,
            "lane": task.queue_name,
            "priority": task.priority + PRIORITY_DEFAULT,
            "delay": task.run_after,
        }
        if (database := self.options.get("DATABASE")) is not None:
            with transaction.atomic(using=database):
                connection = connections[database]
                connection.ensure_connection()
                run_id = enqueue_sync(connection.connection, task.module_path, **options).id
        else:
            run_id = self.client.submit(task.module_path, **options).id
        now = datetime.now(UTC)
        result = result_of(self.alias, task, run_id, given, status=TaskResultStatus.READY, enqueued_at=now)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Read how far a task is, and what it returned.

        Raises: `TaskResultDoesNotExist`, also for work that is no task of Django's.
        """
        if self.options.get("DATABASE") is None or not is_testing():
            return self._read_result(self.client, result_id)
        with self._connect() as client:  # Postgres drops no database to which somebody is connected
            return self._read_result(client, result_id)

    def _read_result(self, client: BlockingClient, result_id: str) -> TaskResult:
        try:
            run = client.run(result_id)
            seen = run.describe()
            task = import_string(seen.kind)
            given, attempts = run.input() or {}, run.attempts()
        except (ExecutionNotFound, InvalidInput, ImportError) as error:
            raise TaskResultDoesNotExist(result_id) from error
        if not isinstance(task, Task):
            raise TaskResultDoesNotExist(result_id)
        status = _STATUS.get(seen.public_state, TaskResultStatus.READY)
        result = result_of(
            self.alias,
            task,
            result_id,
            given,
            status=status,
            enqueued_at=_at(seen.created_at_ms),
            started_at=_at(attempts[0].started_at_ms) if attempts else None,
            last_attempted_at=_at(attempts[-1].started_at_ms) if attempts else None,
            finished_at=_at(seen.completed_at_ms),
            errors=[_error(each.failure) for each in attempts if each.failure is not None],
            worker_ids=[each.worker_id for each in attempts],
        )
        if status == TaskResultStatus.SUCCESSFUL:
            object.__setattr__(result, "_return_value", run.result())  # as Django's own backends do
        return result


def is_testing() -> bool:
    """Say whether Django's tests run here, with databases of their own."""
    utils = sys.modules.get("django.test.utils")  # whoever runs tests has it
    return hasattr(getattr(utils, "_TestState", None), "saved_data")


def result_of(alias: str, task: Task, run_id: str, given: Mapping[str, Any], **more: Any) -> TaskResult:
    """Make a result; what is not given has not happened yet."""
    empty = {"enqueued_at": None, "started_at": None, "last_attempted_at": None, "finished_at": None}
    fields: dict[str, Any] = {
        **empty,
        "args": [],
        "kwargs": {},
        "errors": [],
        "worker_ids": [],
        **given,
        **more,
    }
    return TaskResult(task=task, id=run_id, backend=alias, **fields)


def _url_of(database: str) -> str:
    """Return the URL of the store in one of Django's databases."""
    connection = connections[database]
    if connection.vendor != "postgresql":
        raise ImproperlyConfigured(f"TASKS: tasks are enqueued in transactions of Postgres, not {database!r}")
    settings = connection.settings_dict
    # In Django's order: OPTIONS win over NAME, and the other settings over OPTIONS.
    found = {"dbname": settings["NAME"], **settings["OPTIONS"]}
    found |= {
        name: value for name in ("host", "port", "user", "password") if (value := settings[name.upper()])
    }
    user, password, name = (
        quote(str(found.get(each) or ""), safe="") for each in ("user", "password", "dbname")
    )
    options = {
        key: value for key, value in found.items() if value and (key in _PLACE or key.startswith("ssl"))
    }
    credentials = f"{user}:{password}@" if password else f"{user}@" if user else ""
    return f"postgresql://{credentials}/{name}?{urlencode(options)}"


def _at(ms: int | None) -> datetime | None:
    return None if ms is None else datetime.fromtimestamp(ms / 1_000, UTC)


def _error(failure: Failure) -> TaskError:
    """Say which exception an attempt ended with: that is the first word after the last place in its traceback."""
    names = _RAISED.findall(failure.traceback.rpartition("\n  File ")[2])
    name = names[0] if names else "Exception"
    path = name if "." in name else f"builtins.{name}"
    return TaskError(exception_class_path=path, traceback=failure.traceback or failure.message)
