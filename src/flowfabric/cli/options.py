"""Declaring options and arguments as they are typed, and the ones that several commands share."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache
from typing import Annotated, Any, Final

import typer

from flowfabric.contract.errors import Misuse

_RENAMED: Final = {"help": "description", "min": "ge", "max": "le"}
"""Newer versions of typer deprecate the first keyword of each pair. Older ones lack the second."""


def option(usage: str, about: str | None = None, **more: Any) -> Any:
    """Declare an option by its names and, unless it is a switch or a number, its value: `"--input -i JSON"`."""
    names = [word for word in usage.split() if word.startswith("-")]
    value = next((word for word in usage.split() if word not in names), None)
    return _declare(typer.Option, *names, metavar=value, help=about, **more)


def argument(name: str, about: str, **more: Any) -> Any:
    """Declare an argument by the name that help shows."""
    return _declare(typer.Argument, metavar=name, help=about, **more)


def command_group(about: str, **more: Any) -> typer.Typer:
    """Declare a group of commands, which shows its help without arguments."""
    return _declare(typer.Typer, help=about, no_args_is_help=True, **more)


def _declare(kind: Callable[..., Any], *names: str, **options: Any) -> Any:
    renamed = _find_renamed(kind)
    return kind(*names, **{renamed.get(name, name): value for name, value in options.items()})


@cache
def _find_renamed(kind: Callable[..., Any]) -> dict[str, str]:
    known = inspect.signature(kind).parameters
    return {former: name for former, name in _RENAMED.items() if name in known}


def milliseconds(text: str, flag: str) -> int:
    """Read an option's length of time; the client is imported only now, as help does without it."""
    from flowfabric.client import durations

    return durations.milliseconds(text, flag)


def one_tag(tags: list[str] | None) -> str | None:
    """Return the tag of a filter. Raises `Misuse` for several: the last alone would match more runs than are meant."""
    if tags and len(set(tags)) > 1:
        raise Misuse("a filter takes one --tag", next="give the one that matches the fewest runs")
    return tags[0] if tags else None


Id = Annotated[str, argument("ID", "May be shortened.")]
NamespaceName = Annotated[str, option("--namespace NAME", "The tenant.")]
Cursor = Annotated[str | None, option("--cursor TEXT", "Go on where a page ended.")]
Limit = Annotated[int, option("--limit -n", "How many to show.", min=1)]
Timeout = Annotated[str | None, option("--timeout TIME", "Give up after so long, such as 90s or 5m.")]
Wait = Annotated[bool, option("--wait -w", "Wait for its end and show its result.")]
Yes = Annotated[bool, option("--yes -y", "Do not ask.")]
