"""The backend for Django's tasks: enqueues them, in Django's own transaction if it can, and reads their results."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import inspect
import os
import sys
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import quote, urlencode

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import connections, transaction
from django.dispatch import receiver
from django.utils import timezone
from django.utils.module_loading import import_string

from flowfabric.client.blocking import BlockingClient, connect_sync
from flowfabric.client.enqueueing import enqueue_sync
from flowfabric.client.run import result_as_seen
from flowfabric.client.running_dev import URL_VARIABLE
from flowfabric.contract.errors import ExecutionNotFound, ExecutionNotTerminal, InvalidInput
from flowfabric.contract.states import PublicState
from flowfabric.django.arguments import FlowFabricTask, build_input, options_of, policy_of
from flowfabric.django.interface import (
    BaseTaskBackend,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    normalize_json,
    task_backends,
    task_enqueued,
)
from flowfabric.django.results import PRIORITY_DEFAULT, as_enqueued, error_of, instant, result_of, set_fields
from flowfabric.worker import App
from flowfabric.worker.changed_steps import names_in

BACKEND_VARIABLE: Final = "FLOWFABRIC_DJANGO_BACKEND"
DECLARED: Final[dict[str, Task]] = {}
"""The tasks of all imported modules, by their paths."""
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
_clients: Final[dict[object, BlockingClient]] = {}
"""Django makes a backend for each thread, and under ASGI for each request. They share their connections."""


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
        if queue := options.pop("queue", None):  # the name that `@app.task` has for it
            fields["queue_name"] = queue
        task = FlowFabricTask(**fields, options=options)
        DECLARED[task.module_path] = task
        return task

    @property
    def url(self) -> str | None:
        """Where the store or server is. Django's tests change the database for theirs."""
        database = self.options.get("DATABASE")
        return self.options.get("URL") or (None if database is None else _url_of(database))

    @property
    def client(self) -> BlockingClient:
        """The process's client. It reads results, and enqueues where there is no transaction to do it in."""
        key = os.getpid(), self.url or os.environ.get(URL_VARIABLE), self.options.get("TOKEN")
        if key in _clients and _clients[key].is_closed:
            _clients[key] = self._connect()
        return _clients.get(key) or _clients.setdefault(key, self._connect())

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
        whole = build_input(task, normalize_json(list(args)), normalize_json(dict(kwargs)))
        after = task.run_after
        options: dict[str, Any] = {
            "arguments": whole,
            "lane": task.queue_name,
            "priority": task.priority + PRIORITY_DEFAULT,
            "policy": policy_of(task),  # no worker may have published it yet
            "delay": timezone.make_aware(after) if after and timezone.is_naive(after) else after,
        }
        if (database := self.options.get("DATABASE")) is not None:
            with transaction.atomic(using=database):
                connection = connections[database]
                connection.ensure_connection()
                with connection.wrap_database_errors:
                    run_id = enqueue_sync(connection.connection, task.module_path, **options).id
        else:
            run_id = self.client.submit(task.module_path, **options).id
        now = datetime.now(UTC)
        result = result_of(task, run_id, whole, status=TaskResultStatus.READY, enqueued_at=now)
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
            task = _find_task(seen.kind)
            whole, attempts = run.input() or {}, run.attempts()
        except (ExecutionNotFound, InvalidInput, ImportError) as error:
            raise TaskResultDoesNotExist(result_id) from error
        if not isinstance(task, Task):
            raise TaskResultDoesNotExist(result_id)
        status = _STATUS.get(seen.public_state, TaskResultStatus.READY)
        result = result_of(
            as_enqueued(task, self.alias, seen.lane, seen.priority),
            result_id,
            whole,
            status=status,
            enqueued_at=instant(seen.created_at_ms),
            started_at=instant(attempts[0].started_at_ms) if attempts else None,
            last_attempted_at=instant(attempts[-1].started_at_ms) if attempts else None,
            finished_at=instant(seen.completed_at_ms),
            errors=[error_of(each.failure) for each in attempts if each.failure is not None],
            worker_ids=[each.worker_id for each in attempts],
        )
        if status == TaskResultStatus.SUCCESSFUL:
            try:
                set_fields(result, _return_value=client.call(lambda ff: result_as_seen(ff.run(run.id), seen)))
            except ExecutionNotTerminal:
                return self._read_result(client, result_id)
        return result


@receiver(setting_changed)
def _forget_clients(setting: str, **_: object) -> None:
    """A test that overrides TASKS gets new backends, and so a new store in memory."""
    if setting == "TASKS":
        _clients.clear()


def find_backends(alias: str | None = None) -> list[Backend]:
    """Return the backend of this alias, or else the first, followed by all others that share its store.

    Raises: `ImproperlyConfigured` when there is none.
    """
    ours = {each.alias: each for each in task_backends.all() if isinstance(each, Backend)}
    if not ours:
        raise ImproperlyConfigured("no backend of the setting TASKS is flowfabric.django.Backend")
    if alias is not None and alias not in ours:
        raise ImproperlyConfigured(f"{alias!r} is none of FlowFabric's backends in TASKS: {', '.join(ours)}")
    first = ours.pop(alias or next(iter(ours)))
    return [first, *(each for each in ours.values() if each.url == first.url)]


def _find_task(name: str) -> object:
    """Return the task of a run, which may have a former name. Raises: `ImportError`."""
    for task in tuple(DECLARED.values()):
        if name in names_in(options_of(task).get("formerly")):
            return task
    return import_string(name)


def is_testing() -> bool:
    """Say whether Django's tests run here, with databases of their own."""
    utils = sys.modules.get("django.test.utils")  # whoever runs tests has it
    return hasattr(getattr(utils, "_TestState", None), "saved_data")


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
