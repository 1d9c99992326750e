"""Turning coroutines into commands: the options every command has, the connection, and how errors end a command.

`connected` is for commands that talk to a server or store, `plain` for all others. Both read the coroutine's own
signature, so a command declares only what is special to it.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import importlib
import inspect
import os
import sys
import traceback
import typing
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from flowfabric.cli import exits, output, target
from flowfabric.cli.options import option
from flowfabric.contract.errors import FlowFabricError, Misuse, Unavailable
from flowfabric.event_loops import find_loop_factory
from flowfabric.process_end import PROCESS_END

if TYPE_CHECKING:
    from flowfabric.client.facade import Client

CONNECTION_PANEL: Final = "Where to"
COMMON_PANEL: Final = "In common"
CERTIFICATES_VARIABLE: Final = "SSL_CERT_FILE"

QUIET_S: Final = 1.0
"""How long a command waits for a server before it shows a note."""

Parameter = tuple[str, Any, Any]
"""Name, annotation and default; a default of `inspect.Parameter.empty` makes it required."""


def _connection_option(name: str, value: str, about: str) -> Parameter:
    declared = option(f"--{name} {value}", about, rich_help_panel=CONNECTION_PANEL)
    return name, Annotated[str | None, declared], None


def _common_switch(name: str, flag: str, about: str) -> Parameter:
    return name, Annotated[bool, option(flag, about, rich_help_panel=COMMON_PANEL)], False


CONNECTION_OPTIONS: Final = (
    _connection_option(
        "server",
        "URL",
        "A server, such as http://127.0.0.1:9090. "
        "Default: FLOWFABRIC_URL, else the `dev` that runs here, else that address.",
    ),
    _connection_option(
        "store",
        "URL",
        "A store opened directly, such as sqlite:///work.db or "
        "valkey://host:6379/0; one with a password is better in FLOWFABRIC_URL, which `ps` does not show.",
    ),
    _connection_option(
        "token", "TOKEN", "The server's token; better in FLOWFABRIC_TOKEN, which `ps` does not show."
    ),
)
COMMON_OPTIONS: Final = (
    _common_switch("as_json", "--json", "Write JSON for scripts."),
    _common_switch("debug", "--debug", "Show where in the program an error arose."),
)
SHARED: Final = frozenset(name for name, _, _ in (*CONNECTION_OPTIONS, *COMMON_OPTIONS))
"""The options that become fields of a `Session`."""


@dataclass(kw_only=True)
class Session:
    """One invocation of a command: its common options and, on demand, a connection."""

    server: str | None = None
    store: str | None = None
    token: str | None = None
    as_json: bool = False
    debug: bool = False
    command: str = "flowfabric"
    """As it was typed, without its options."""
    surplus: tuple[str, ...] = ()
    """Arguments that the command has no use for, if it allows any."""

    def __post_init__(self) -> None:
        self._stack: AsyncExitStack = AsyncExitStack()
        self._client: Client | None = None
        self._last_reason: str = ""

    @property
    def target(self) -> target.Target:
        """The server or store to connect to."""
        return target.choose(server=self.server, store=self.store, token=self.token)

    async def client(self, *, creates: bool = False) -> Client:
        """Connect once and return the client; only with `creates` may a store be missing."""
        if self._client is None:
            from flowfabric.client.connecting import connect

            chosen = self.target
            if chosen.url.startswith("http://"):
                _import_aiohttp_without_certificates()
            elif not chosen.is_server:
                await (target.refuse_older if creates else target.require_store)(chosen.url)
            self._client = await self._stack.enter_async_context(connect(chosen.url, token=chosen.token))
            if chosen.is_server and not self.as_json:
                stores: Any = self._client.stores
                stores.on_resend = self._note_resend
        return self._client

    def _note_resend(self, error: FlowFabricError, waited_s: float) -> None:
        """Show why a call is repeated, once for each reason, after it has waited for a moment."""
        if waited_s < QUIET_S:
            self._last_reason = ""
        elif error.message != self._last_reason:
            self._last_reason = error.message
            output.note(f"trying again: {error.message}")

    def show_line(self, document: Any, text: str) -> None:
        """Write a result: the document with --json, otherwise one line."""
        if self.as_json:
            output.document(document)
        else:
            output.line(text)

    def show_table(
        self, document: Any, columns: Sequence[str], rows: Iterable[Sequence[str]], *, empty: str
    ) -> None:
        """Write a result: the document with --json, otherwise a table."""
        if self.as_json:
            output.document(document)
        else:
            output.table(columns, list(rows), empty=empty)

    async def close(self) -> None:
        """Close the connection if there is one."""
        await self._stack.aclose()


def _import_aiohttp_without_certificates() -> None:
    """Keep aiohttp from parsing the system's certificates at import: a quarter of the time of a command.

    A command talks only to its server. An app may use aiohttp with TLS, so nothing is skipped once an app is loaded.
    """
    if "flowfabric.worker" in sys.modules:
        return
    before = os.environ.get(CERTIFICATES_VARIABLE)
    os.environ[CERTIFICATES_VARIABLE] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        del os.environ[CERTIFICATES_VARIABLE]
        if before is not None:
            os.environ[CERTIFICATES_VARIABLE] = before


Body = Callable[..., Awaitable[int | None]]


def with_session(body: Body, *, stays: bool = False) -> Callable[..., None]:
    """Make a command of a coroutine `(session, ...)` that talks to a server or store.

    The coroutine returns the exit status, or None for 0. A command that `stays` runs on the faster event loop.
    """
    return _command(body, (*CONNECTION_OPTIONS, *COMMON_OPTIONS), stays=stays)


def plain(body: Body, *, stays: bool = False) -> Callable[..., None]:
    """Make a command of a coroutine `(session, ...)` that needs no connection."""
    return _command(body, COMMON_OPTIONS, stays=stays)


def _command(body: Body, shared: Sequence[Parameter], *, stays: bool) -> Callable[..., None]:
    hints = typing.get_type_hints(body, include_extras=True)
    own = list(inspect.signature(body).parameters.values())[1:]
    return make(
        body.__name__,
        inspect.getdoc(body) or "",
        [*((each.name, hints[each.name], each.default) for each in own), *shared],
        lambda session, arguments: body(session, **{each.name: arguments[each.name] for each in own}),
        stays=stays,
    )


def make(
    name: str,
    doc: str,
    parameters: Sequence[Parameter],
    body: Callable[[Session, dict[str, Any]], Awaitable[int | None]],
    *,
    stays: bool = False,
) -> Callable[..., None]:
    """Make a command function with these parameters."""

    def command(context: typer.Context, **arguments: Any) -> None:
        shared = {name: arguments[name] for name in SHARED & arguments.keys()}
        places = {name: arguments.get(name) for name in ("server", "store")}
        if not any(places.values()):
            for empty in (name for name, url in places.items() if url == ""):
                output.note(f"warning: --{empty} is empty: is a variable unset?")
        session = Session(command=context.command_path, surplus=tuple(context.args), **shared)
        raise typer.Exit(conduct(session, functools.partial(body, session, arguments), stays=stays))

    function: Any = command
    function.__name__ = name
    function.__doc__ = doc
    context = inspect.Parameter("context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
    options = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)
        for name, annotation, default in parameters
    ]
    function.__signature__ = inspect.Signature([context, *options])
    function.__annotations__ = {
        "context": typer.Context,
        **{name: annotation for name, annotation, _ in parameters},
    }
    return function


def conduct(session: Session, body: Callable[[], Awaitable[int | None]], *, stays: bool = False) -> int:
    """Run a command's coroutine, close its connection, and turn an error into a message and an exit status."""

    async def run() -> int | None:
        try:
            return await body()
        finally:
            await session.close()

    with ExitStack() as stack:
        try:
            runner = stack.enter_context(asyncio.Runner(loop_factory=find_loop_factory() if stays else None))
            status = runner.run(run()) or exits.Exit.DONE
        except BrokenPipeError:
            raise
        except Exception as error:
            if session.debug:
                traceback.print_exc(file=sys.stderr)
            status = exits.report(_as_ours(error), as_json=session.as_json, command=session.command)
        if stays:
            PROCESS_END.limit(status)
    return status


def _as_ours(error: Exception) -> FlowFabricError:
    if isinstance(error, FlowFabricError):
        return error
    if isinstance(error, OSError) and error.filename:
        return Misuse(f"{error.filename}: {error.strerror}", next="check the path and its permissions")
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO):
        return Unavailable(
            f"cannot write: {error.strerror}", next="make room where the output goes, or send it elsewhere"
        )
    return FlowFabricError(f"{type(error).__name__}: {error}")
