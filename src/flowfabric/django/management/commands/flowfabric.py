"""`manage.py flowfabric`: the command line on the store of the setting TASKS."""

# Django's tasks and settings have few types.
# pyright: basic

from __future__ import annotations

import os
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from flowfabric.cli import main
from flowfabric.django.backend import Backend
from flowfabric.django.interface import task_backends

WORKER = "worker"


class Command(BaseCommand):
    """Runs any command of `flowfabric`; `worker` runs Django's tasks."""

    help = "Run a command of flowfabric on the store of the setting TASKS, such as `worker`, `list` or `migrate`."
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all options to the command line itself."""
        backend = next((each for each in task_backends.all() if isinstance(each, Backend)), None)
        if backend is None:
            raise CommandError("no backend of the setting TASKS is flowfabric.django.Backend")
        if backend.url is not None:
            os.environ["FLOWFABRIC_URL"] = backend.url
        if token := backend.options.get("TOKEN"):
            os.environ["FLOWFABRIC_TOKEN"] = token
        arguments = _without_djangos_options(argv[2:])
        if arguments[:1] == [WORKER]:
            lanes = [option for queue in sorted(backend.queues) for option in ("--queue", queue)]
            arguments = [WORKER, "flowfabric.django:app", *lanes, *arguments[1:]]
        main(arguments)

    def handle(self, *args: Any, **options: Any) -> None:
        """Do the same for `call_command`."""
        self.run_from_argv(["manage.py", "flowfabric", *args])


def _without_djangos_options(arguments: list[str]) -> list[str]:
    """Leave out the options that `manage.py` has applied already."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--settings")
    parser.add_argument("--pythonpath")
    end = arguments.index("--") if "--" in arguments else len(arguments)
    return [*parser.parse_known_args(arguments[:end])[1], *arguments[end:]]
