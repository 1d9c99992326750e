"""Opening one connection: how to get there, what the session is set to, and whether it is one at all.

Settings are made once there is a session: proxies refuse most of those that come with the request for one. What must
stay true: a connection that a proxy lends for one transaction only is never set to anything, because the next one to
get it, of whatever application, would have it so.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from flowfabric.backends.postgres import driver, presence
from flowfabric.backends.postgres.driver import Connection
from flowfabric.backends.postgres.errors import is_lost_statement
from flowfabric.backends.postgres.migrate import MIGRATIONS
from flowfabric.backends.postgres.url_options import CONNECT_TIMEOUT_S, WHEN_CONNECTING
from flowfabric.backends.urls import PASSWORD_FILE
from flowfabric.contract.errors import Misuse
from flowfabric.contract.secret_files import read_secret
from flowfabric.deadlines import within

STATEMENT_TIMEOUT_MS: Final = 30_000
LOCK_TIMEOUT_MS: Final = 5_000
"""Below what a call may take, so that the server says that nothing was done before the caller gives up."""
IDLE_IN_TRANSACTION_MS: Final = 60_000
APPLICATION: Final = presence.name_of(len(MIGRATIONS))
SETTINGS: Final = {
    "statement_timeout": str(STATEMENT_TIMEOUT_MS),
    "lock_timeout": str(LOCK_TIMEOUT_MS),
    "idle_in_transaction_session_timeout": str(IDLE_IN_TRANSACTION_MS),
    "default_transaction_isolation": "read committed",
    "client_min_messages": "warning",  # a commit that no standby has confirmed gets only a warning
    "jit": "off",
    "enable_seqscan": "off",
    # Else the sessions of a machine that is gone stay for two hours, and with them its lead in the timers.
    "tcp_keepalives_idle": "15",
    "tcp_keepalives_interval": "5",
    "tcp_user_timeout": "30000",
}
"""The settings of each session, unless the URL has others.

`synchronous_commit` is not among it: the server's setting, or the role's, decides about durability. Without sequential
scans the plan of a prepared statement is still fit for a table that has grown since.
"""
TRANSACTIONS_LAST: Final = (
    "CASE WHEN current_setting('transaction_timeout', true) IS NOT NULL "
    "THEN set_config('transaction_timeout', '0', false) END"
)
"""Lifts a limit that Postgres knows since 17 and that ends the session: each statement has one of its own."""
PROXY_PATIENCE_S: Final = 2.0
"""How long a proxy may take to show how it lends connections."""
_PROCESS: Final = "SELECT pg_backend_pid(), pg_postmaster_start_time()"
_LOOKS: Final = 3
_HEX: Final = bytes.fromhex


class Where(msgspec.Struct, frozen=True, kw_only=True):
    """How to connect."""

    dsn: str
    """For the driver: with credentials, without this engine's own options."""
    address: str
    """For people: no credentials."""
    is_pooled: bool
    """Through a proxy that lends connections for one transaction."""
    target: str | None = None
    """`target_session_attrs`; None: whatever the URL says."""
    settings: tuple[tuple[str, str], ...] = ()
    """Settings of the server that the URL names."""
    trusts_system: bool = False
    """Whether the server's certificate must be one for its host that this system trusts."""
    timeout_s: float = CONNECT_TIMEOUT_S
    """How long opening a connection may take."""
    password_file: str = ""
    """It holds the password, when the URL does not."""

    @property
    def password(self) -> str | None:
        """The password in the file, as it is now. Raises: Misuse when it cannot be read."""
        return read_secret(PASSWORD_FILE, Path(self.password_file)) if self.password_file else None


class LentPerTransaction(Misuse):
    """A proxy lends connections for one transaction, and the URL does not say so."""


def encode_uuid(value: str) -> bytes:
    """Return the sixteen bytes of a UUID's text."""
    return _HEX(value.replace("-", ""))


def decode_uuid(value: bytes) -> str:
    """Return the text of a UUID's sixteen bytes."""
    text = value.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


async def open_connection(
    where: Where, *, application: str = APPLICATION, timeout_s: float | None = None, is_session: bool = False
) -> Connection:
    """Open one connection; the caller closes it.

    `is_session`: it is known already that no proxy lends it for one transaction only.
    Raises: what the driver raises; LentPerTransaction.
    """
    timeout_s = where.timeout_s if timeout_s is None else min(timeout_s, where.timeout_s)
    connection = await _reach(where, application, timeout_s)
    # Whatever is said from here on has no deadline of its own, and a proxy may let in without a server to lend.
    watching = asyncio.get_running_loop().call_later(timeout_s, connection.terminate)
    try:
        if not where.is_pooled:
            if not is_session and await _is_lent(connection, where):
                raise LentPerTransaction(
                    f"{where.address} is a proxy that lends connections for one transaction each: add "
                    "?pooler=transaction to the store's URL"
                )
            await _set(connection, {**SETTINGS, **dict(where.settings)})
        await connection.set_type_codec(
            "uuid", schema="pg_catalog", encoder=encode_uuid, decoder=decode_uuid, format="binary"
        )
        if where.is_pooled:
            # The driver's look at the array type is compiled for seconds on servers that compile, unless told not to.
            async with connection.transaction():
                await connection.execute("SET LOCAL jit = off")
                await connection.prepare("SELECT $1::uuid[]")
    except BaseException:
        connection.terminate()
        raise
    finally:
        watching.cancel()
    return connection


async def _reach(where: Where, application: str, timeout_s: float) -> Connection:
    """Log in, asking for nothing that can wait. Behind a proxy that pools transactions nothing can."""
    asked = {name: value for name, value in where.settings if where.is_pooled or name in WHEN_CONNECTING}
    return await driver.open_connection(
        where.dsn,
        password=where.password,
        timeout_s=timeout_s,
        target=where.target,
        settings={"application_name": application, **asked},
        trusts_system=where.trusts_system,
    )


async def _set(connection: Connection, settings: dict[str, str]) -> None:
    values = [
        part for name, value in settings.items() if name not in WHEN_CONNECTING for part in (name, value)
    ]
    calls = (f"set_config(${at}, ${at + 1}, false)" for at in range(1, len(values), 2))
    await connection.fetch(f"SELECT {TRANSACTIONS_LAST}, {', '.join(calls)}", *values)


async def _is_lent(connection: Connection, where: Where) -> bool:
    """Say whether a proxy lends this connection for one transaction at a time.

    A proxy gives its clients another process id than the server's. If it lends connections, two clients meet the same
    process, or one client meets several.
    """
    try:
        (mine,) = await connection.fetch(_PROCESS)
        if mine[0] == connection.get_server_pid():
            return False
    except driver.ERRORS as error:
        if is_lost_statement(error):
            return True
        raise
    try:
        async with within(PROXY_PATIENCE_S):
            other = await _reach(where, APPLICATION, PROXY_PATIENCE_S)
            try:
                for _ in range(_LOOKS):
                    (theirs,) = await other.fetch(_PROCESS)
                    (again,) = await connection.fetch(_PROCESS)
                    if tuple(theirs) == tuple(mine) or tuple(again) != tuple(mine):
                        return True
            finally:
                other.terminate()
    except driver.ERRORS as error:
        # Who has to wait for another connection does not share this one.
        return is_lost_statement(error)
    return False
