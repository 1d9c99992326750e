"""The tree of commands, put together when the process starts.

Only the module of the command that was typed is imported. The operations of the contract are hung under `admin` only
when `admin` or completion needs them.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any, Final

import typer
from typer import core

from flowfabric.cli.command import plain, with_session
from flowfabric.cli.commands import COMMANDS, HELP, NAME, WIDTH_MAX, Command, panel
from flowfabric.cli.options import command_group

COMPLETE_VARIABLE: Final = "_FLOWFABRIC_COMPLETE"
ADMIN: Final = "admin"
_FORMER_COMMANDS: Final = {"flow": "workflow", "lane": "queue", "replay": "rerun"}
_FORMER_OPTIONS: Final = {"--kind": "--task", "--lane": "--queue", "--lanes": "--queues"}
_FORMER_WORKFLOW_OPTIONS: Final = {"--kind": "--name"}
_PLAIN: Final = (str, int, float, bool)
_READS: Final = "get_runtime_param"
"""An attribute of the versions of typer that read parameters with pydantic."""


def build(only: str = "", *, operations: bool = True) -> typer.Typer:
    """Put the commands together: all of them, or only the named one.

    `operations` adds the operations of the contract under `admin`.
    """
    app = command_group(
        HELP,
        name=NAME,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": WIDTH_MAX},
    )
    for name in [only] if only in COMMANDS else COMMANDS:
        command = COMMANDS[name]
        module = import_module(f"flowfabric.cli.{command.module}")
        if name == ADMIN:
            group = module.build(command.summary, operations=operations)
            app.add_typer(group, name=name, rich_help_panel=command.panel)
        elif command.verbs:
            group = command_group(command.summary)
            for verb in command.verbs.split():
                group.command(verb)(_function(module, verb, command))
            app.add_typer(group, name=name, rich_help_panel=command.panel)
        else:
            # `submit` answers surplus arguments with an error that shows them as --input.
            settings = {"allow_extra_args": name == "submit"}
            register = app.command(name, rich_help_panel=command.panel, context_settings=settings)
            register(module.serve_command() if name == "serve" else _function(module, name, command))
    return app


def _function(module: ModuleType, name: str, command: Command) -> Callable[..., None]:
    body = getattr(module, f"{name}_" if name in ("list", "set") else name.replace("-", "_"))
    return (plain if command.is_plain else with_session)(body, stays=command.stays)


def run(arguments: Sequence[str]) -> None:
    """Run the command line and exit with its status."""
    words = translate(["version"] if arguments == ["--version"] else arguments)
    completing = COMPLETE_VARIABLE in os.environ
    only = words[0] if words and not completing else ""
    app = build(only, operations=completing or only == ADMIN)
    _adapt_typer()
    command = typer.main.get_group(app)
    if completing:
        from typer.completion import (
            completion_init,  # pyright: ignore[reportPrivateImportUsage] -- what typer's own option calls
        )

        completion_init()
    command.main(args=words, prog_name=NAME, complete_var=COMPLETE_VARIABLE)


def translate(arguments: Sequence[str]) -> list[str]:
    """Replace the former names of commands and options, which still work."""
    if not arguments or arguments[0] == ADMIN:  # it has the names of the API
        return [*arguments]
    command = _FORMER_COMMANDS.get(arguments[0], arguments[0])
    rest = [*arguments[1:]]
    options = _FORMER_OPTIONS
    if command == "workflow":
        options = _FORMER_WORKFLOW_OPTIONS
        rest[:1] = [_FORMER_COMMANDS.get(word, word) for word in rest[:1]]
    end = rest.index("--") if "--" in rest else len(rest)
    return [command, *(_option(word, options) for word in rest[:end]), *rest[end:]]


def _option(word: str, options: dict[str, str]) -> str:
    name, equals, value = word.partition("=")
    return options.get(name, name) + equals + value if name.startswith("--") else word


@cache
def _adapt_typer() -> None:
    """Replace the two parts of typer that are slow to load, once in a process."""
    commands: tuple[Any, ...] = (core.TyperCommand, core.TyperGroup)
    for kind in commands:
        kind.format_options = _write_panels
    parameters: tuple[Any, ...] = (core.TyperOption, core.TyperArgument)
    for kind in parameters:
        if hasattr(kind, _READS):
            kind.process_value = _reading(kind.process_value)


def _write_panels(command: Any, context: Any, formatter: Any) -> None:
    """Write a command's help as plain text: typer's own pages load rich, which takes longer than most commands."""
    panels: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
    for parameter in command.get_params(context):
        if (row := parameter.get_help_record(context)) is not None:
            usual = "Arguments" if parameter.param_type_name == "argument" else "Options"
            panels[getattr(parameter, "rich_help_panel", None) or usual].append(row)
    for name, each in getattr(command, "commands", {}).items():
        if not each.hidden:
            panels[each.rich_help_panel or "Commands"].append((name, each.get_short_help_str(1_000)))
    for title, rows in panels.items():
        formatter.write(panel(title, rows))


def _reading(read: Callable[[Any, Any, Any], Any]) -> Callable[[Any, Any, Any], Any]:
    """Read plain values without pydantic, which takes a quarter of a command's time to load.

    Typer still reads every value that is not of its type already, and all values of a parameter with its own parser.
    """

    def process_value(self: Any, context: Any, value: Any) -> Any:
        is_list = self.multiple or self.nargs != 1
        wanted = (
            self.type_descriptor.annotation if self.type_descriptor.parameter_info.parser is None else None
        )
        if value is None and not self.required:
            found = () if is_list else None
        elif not is_list and wanted in _PLAIN and type(value) is wanted:
            found = value
        elif is_list and wanted == list[str] and value and all(type(item) is str for item in value):
            found = list(value)
        else:
            return read(self, context, value)
        return found if self.callback is None else self.callback(context, self, found)

    return process_value
