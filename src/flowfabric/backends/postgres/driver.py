"""The driver as this package sees it: types for the parts of asyncpg that are used, which come without any.

Nothing else of the engine is here. What must stay true: only this module, `pool` and `errors` name the driver.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, Protocol, overload

import asyncpg  # pyright: ignore[reportMissingTypeStubs] -- it comes without

from flowfabric.deadlines import within

ERRORS: Final = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
"""The driver's errors on an open connection; a deadline that passed (TimeoutError) is an OSError."""
PINNED_BELOW: Final = 10_000
"""Types with a number below this one have it, and are the same, on every Postgres."""


class Record(Protocol):
    """A row: by position, by name, or in turn."""

    @overload
    def __getitem__(self, key: str) -> Any: ...
    @overload
    def __getitem__(self, key: int) -> Any: ...
    @overload
    def __getitem__(self, key: slice) -> tuple[Any, ...]: ...
    def __iter__(self) -> Iterator[Any]: ...
    def __len__(self) -> int: ...
    def get(self, name: str) -> Any:
        """Return a column, or None if there is none of this name."""
        ...

    def keys(self) -> Iterator[str]:
        """Return the names of the columns."""
        ...


class Statement(Protocol):
    """A prepared statement."""

    async def fetch(self, *arguments: Any, timeout: float | None = None) -> list[Record]:
        """Execute it and return its rows."""
        ...


class Transaction(Protocol):
    """A transaction, or a savepoint inside one."""

    async def start(self) -> None:
        """Begin."""
        ...

    async def commit(self) -> None:
        """Commit."""
        ...

    async def __aenter__(self) -> None: ...
    async def __aexit__(self, *error: object) -> bool | None: ...


class Connection(Protocol):
    """One connection."""

    async def fetch(self, statement: str, *arguments: Any, timeout: float | None = None) -> list[Record]:
        """Execute a statement and return its rows."""
        ...

    async def fetchrow(self, statement: str, *arguments: Any, timeout: float | None = None) -> Record | None:
        """Execute a statement and return its first row."""
        ...

    async def fetchval(self, statement: str, *arguments: Any, timeout: float | None = None) -> Any:
        """Execute a statement and return the first column of its first row."""
        ...

    async def executemany(
        self, statement: str, arguments: Sequence[Sequence[Any]], *, timeout: float | None = None
    ) -> None:
        """Execute a statement once for each of these arguments."""
        ...

    async def execute(self, statement: str, *arguments: Any, timeout: float | None = None) -> str:
        """Execute a statement, or a script when there are no arguments."""
        ...

    async def prepare(
        self, statement: str, *, name: str | None = None, timeout: float | None = None
    ) -> Statement:
        """Prepare a statement; without a name it is parsed again whenever it is executed."""
        ...

    async def set_type_codec(
        self,
        name: str,
        *,
        schema: str,
        encoder: Callable[[Any], Any],
        decoder: Callable[[Any], Any],
        format: str,  # noqa: A002 -- the driver calls it so
    ) -> None:
        """Say how values of a type travel."""
        ...

    async def add_listener(self, channel: str, callback: Callable[[Any, int, str, str], None]) -> None:
        """Listen on a channel."""
        ...

    def add_log_listener(self, callback: Callable[[Any, Any], None]) -> None:
        """Call back with each notice of the server, before its statement returns."""
        ...

    def add_termination_listener(self, callback: Callable[[Any], None]) -> None:
        """Call back when the connection is gone."""
        ...

    def transaction(self) -> Transaction:
        """Return a transaction that has not begun."""
        ...

    def get_server_pid(self) -> int:
        """Return the id of the server's process, as the server or its proxy reported it."""
        ...

    def is_closed(self) -> bool:
        """Say whether it is gone."""
        ...

    async def close(self, *, timeout: float | None = None) -> None:
        """Close it in good order."""
        ...

    def terminate(self) -> None:
        """Close it at once."""
        ...


class _Connection(asyncpg.Connection):
    """A connection that asks nothing about types of Postgres's own that another one has asked about.

    The driver has every connection look up the arrays it sends, for longer than most calls take.
    """

    known: Final[dict[frozenset[int], tuple[object, object]]] = {}
    """Descriptions of types, by the set of type numbers that the driver looked up together."""

    async def _introspect_types(
        self, typeoids: Iterable[int], timeout: float | None
    ) -> tuple[object, object]:
        wanted = frozenset(typeoids)
        if wanted in self.known:
            return self.known[wanted]
        found = await super()._introspect_types(wanted, timeout)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType] -- untyped
        if max(wanted) < PINNED_BELOW:
            self.known[wanted] = found
        return found  # pyright: ignore[reportUnknownVariableType] -- untyped


async def open_connection(
    dsn: str,
    *,
    password: str | None,
    timeout_s: float,
    target: str | None,
    settings: dict[str, str],
    trusts_system: bool,
) -> Connection:
    """Open one connection; statements are prepared only when that is asked for. Raises: ERRORS, ValueError."""
    async with within(timeout_s):
        return await asyncpg.connect(  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType] -- untyped
            dsn,
            password=password,
            timeout=None,  # pyright: ignore[reportArgumentType] -- inferred from its default
            statement_cache_size=0,
            target_session_attrs=target,
            server_settings=settings,
            connection_class=_Connection,
            # The driver does not know the system's authorities. Reading them would stop the event loop.
            ssl=await asyncio.to_thread(ssl.create_default_context) if trusts_system else None,
        )
