"""`flowfabric mcp`: tools for an assistant."""

from __future__ import annotations

import typer

from flowfabric.cli.command import Session, connected
from flowfabric.contract.errors import Misuse


def add(app: typer.Typer, panel: str) -> None:
    """Add the command."""
    app.command("mcp", rich_help_panel=panel)(connected(mcp, stays=True))


async def mcp(session: Session) -> None:
    """Give an assistant tools that start, watch, explain and approve runs, over standard input and output.

    It speaks the Model Context Protocol, and the assistant's program starts it. There are only the tools that the token
    allows: `flowfabric token new` makes one for it.
    """
    try:
        from flowfabric.mcp.serving import serve
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("mcp", "mcp_types"):
            raise
        raise Misuse("this takes the package mcp", next="pip install 'flowfabric[mcp]'") from error
    await serve(await session.client())
