"""`manage.py flowfabric`: the command line on the store of the setting TASKS."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from flowfabric.cli import main, output
from flowfabric.client.endpoint import is_server_url
from flowfabric.contract.ids import DEFAULT_LANE
from flowfabric.django.backend import BACKEND_VARIABLE, Backend, find_backends
from flowfabric.django.interface import task_backends
from flowfabric.django.running import find_tasks, keep_logging
from flowfabric.process_end import PROCESS_END

WORKER = "worker"
SERVE = "serve"
_STORE_VARIABLES = ("FF_STORE", "FF_BACKEND", "FF_SQLITE_PATH")
_QUEUE_OPTIONS = frozenset({"--queue", "--lane"})


class Command(BaseCommand):
    """Runs any command of `flowfabric`; `worker` runs Django's tasks."""

    help = "Run a command of flowfabric on the store of the setting TASKS, such as `worker`, `list` or `migrate`."
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all options to the command line itself."""
        PROCESS_END.is_ours = True
        try:
            self.handle(*argv[2:])
        except CommandError as error:
            sys.exit(f"CommandError: {error}")

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the command that the arguments name."""
        alias, arguments = _take_own_options(list(args))
        try:
            backends = find_backends(alias)
        except ImproperlyConfigured as error:
            raise CommandError(error) from error
        if alias is not None:
            os.environ[BACKEND_VARIABLE] = alias
        if backends[0].url is not None:
            os.environ["FLOWFABRIC_URL"] = backends[0].url
        if token := backends[0].options.get("TOKEN"):
            os.environ["FLOWFABRIC_TOKEN"] = token
        if arguments[:1] == [SERVE]:
            _name_store_for_server()
        if arguments[:1] == [WORKER]:
            keep_logging()
            arguments = [WORKER, "flowfabric.django:app", *_queues(backends, arguments), *arguments[1:]]
            for other in task_backends.all() if alias is None else ():
                if isinstance(other, Backend) and other not in backends:
                    output.note(f"the backend {other.alias} has another store: see --backend")
        main(arguments)


def _name_store_for_server() -> None:
    """A server does not read FLOWFABRIC_URL. Its own options and variables win."""
    url = os.environ.get("FLOWFABRIC_URL")
    if url and not is_server_url(url) and not any(map(os.environ.get, _STORE_VARIABLES)):
        os.environ["FF_STORE"] = url


def _queues(backends: list[Backend], arguments: list[str]) -> list[str]:
    """Return options for the queues of the setting, unless the command names its own."""
    if any(each.partition("=")[0] in _QUEUE_OPTIONS for each in arguments):
        return []
    queues = {queue for backend in backends for queue in backend.queues}
    if queues and (allow_any := {backend.alias for backend in backends if not backend.queues}):
        queues |= {DEFAULT_LANE, *(task.queue_name for task in find_tasks() if task.backend in allow_any)}
    return [option for queue in sorted(queues) for option in ("--queue", queue)]


def _take_own_options(arguments: list[str]) -> tuple[str | None, list[str]]:
    """Return the value of `--backend`, and the rest without the options that `manage.py` has applied already."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    for name in ("--backend", "--settings", "--pythonpath"):
        parser.add_argument(name)
    end = arguments.index("--") if "--" in arguments else len(arguments)
    own, rest = parser.parse_known_args(arguments[:end])
    return own.backend, [*rest, *arguments[end:]]
