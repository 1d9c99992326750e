"""`flowfabric completion`, `version` and `mcp`: about the tool itself, for shells and assistants."""

from __future__ import annotations

import os
from typing import Annotated, Final

from flowfabric.cli.command import Session
from flowfabric.cli.commands import NAME
from flowfabric.cli.options import argument
from flowfabric.contract.errors import Misuse

SHELLS: Final = ("bash", "zsh", "fish")


async def completion(
    session: Session,
    shell: Annotated[str, argument("[SHELL]", "bash, zsh or fish. Default: the shell in SHELL.")] = "",
) -> None:
    """Print the completion script of a shell: `source <(flowfabric completion bash)`."""
    from typer.completion import (
        get_completion_script,  # pyright: ignore[reportPrivateImportUsage] -- what typer's own option calls
    )

    from flowfabric.cli.root import COMPLETE_VARIABLE

    name = shell or os.path.basename(os.environ.get("SHELL", ""))  # noqa: PTH119 -- a name, no file is touched
    if name not in SHELLS:
        raise Misuse(
            f"no completion for {name!r}" if name else "which shell is this?",
            next=f"name one of {', '.join(SHELLS)}: flowfabric completion bash",
        )
    print(get_completion_script(prog_name=NAME, complete_var=COMPLETE_VARIABLE, shell=name))


async def version(session: Session) -> None:
    """Print the version of FlowFabric, Python and SQLite."""
    import platform
    import sqlite3

    from flowfabric import __version__

    session.show_line(
        {"flowfabric": __version__, "python": platform.python_version(), "sqlite": sqlite3.sqlite_version},
        f"flowfabric {__version__} (Python {platform.python_version()}, SQLite {sqlite3.sqlite_version})",
    )


async def mcp(session: Session) -> None:
    """Give an assistant tools that start, watch, explain and approve runs, over standard input and output.

    It speaks the Model Context Protocol, and the assistant's program starts it. There are only the tools that the token
    allows: `flowfabric token new` makes one for it.
    """
    try:
        from flowfabric.mcp.tools import serve
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("mcp", "mcp_types"):
            raise
        raise Misuse("this takes the package mcp", next="pip install 'flowfabric[mcp]'") from error
    await serve(await session.client())
