"""The reference of the command line, from the commands themselves."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final

import typer

from flowfabric.cli.command import SHARED
from flowfabric.cli.root import build

_SHARED: Final = SHARED | {"help"}
_INTRODUCTION: Final = """# Command line

`flowfabric COMMAND --help` shows the same. Ids may be shortened as long as only one begins so. Exit statuses: 0 done,
1 the run failed, 2 misuse, 3 unreachable, 4 refused. `flowfabric completion bash` prints a completion script, as
it does for zsh and fish.

Most commands take these as well:
"""


def page() -> str:
    """Write the page."""
    root: Any = typer.main.get_group(build(operations=False))
    session = next(command for name, command in root.commands.items() if name == "list")
    shared = [param for param in session.params if param.name in _SHARED]
    commands = "".join(_section(name, command) for name, command in _commands("flowfabric", root))
    return f"{_INTRODUCTION}{_options(shared)}{commands}"


def _commands(name: str, group: Any) -> Iterator[tuple[str, Any]]:
    for word, command in group.commands.items():
        if command.hidden:
            continue
        if hasattr(command, "commands"):
            yield from _commands(f"{name} {word}", command)
        else:
            yield f"{name} {word}", command


def _section(name: str, command: Any) -> str:
    arguments = [param for param in command.params if param.param_type_name == "argument"]
    options = [param for param in command.params if param not in arguments and param.name not in _SHARED]
    usage = " ".join([name, *(_named(param) for param in arguments)])
    return f"\n## {usage}\n\n{_text(command.help)}\n{_options([*arguments, *options])}"


def _named(param: Any) -> str:
    name = param.metavar or param.human_readable_name
    return name if param.required or name.startswith("[") else f"[{name}]"


def _options(params: list[Any]) -> str:
    if not params:
        return ""
    rows = [
        f"| `{_first(param)}` | {f'{_cell(_text(param.help))} {_default(param)}'.strip()} |"
        for param in params
    ]
    return "\n| | |\n|---|---|\n" + "\n".join(rows) + "\n"


def _first(param: Any) -> str:
    if param.param_type_name == "argument":
        return re.sub(r"[\[\]]", "", _named(param)).replace("|", "\\|")
    names = ", ".join([*param.opts, *param.secondary_opts])
    return (
        names
        if param.is_flag
        else f"{names} {param.metavar or ('NUMBER' if type(param.default) in (int, float) else 'TEXT')}".replace(
            "|", "\\|"
        )
    )


def _default(param: Any) -> str:
    value = param.default
    is_said = value in (None, "", False, ()) or not param.show_default or callable(value) or param.is_flag
    return "" if is_said else f"Default: `{value}`."


def _text(text: str | None) -> str:
    return re.sub(r"\s*\n(?!\n)\s*", " ", inspect.cleandoc(text or "")).replace("\f", "").strip()


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("<", "&lt;")
