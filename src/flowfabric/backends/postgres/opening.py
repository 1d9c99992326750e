"""Opening a store: read the URL, ask the server what it is, refuse what cannot keep executions, agree on what it is.

Nothing is written before the server has been looked at, and nothing at all when the schema is up to date, so that a
role without any right to change it is enough. `server_check` refuses servers; `migrate` makes the schema.
"""

from __future__ import annotations

import os
import re
import time
import urllib.parse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from flowfabric.backends.clock import ManualClock
from flowfabric.backends.migrations import EarlierStore, MigrationReport, check_partitions
from flowfabric.backends.postgres import connecting, migrate, server_check, url_options
from flowfabric.backends.postgres.connecting import Where
from flowfabric.backends.postgres.driver import ERRORS, Connection
from flowfabric.backends.postgres.errors import UNREADABLE_URL, refused_at_opening
from flowfabric.backends.postgres.functions import SCHEMA_DEFAULT
from flowfabric.backends.postgres.migrate import Layout, Plan, SchemaState
from flowfabric.backends.postgres.pool import SIZE_DEFAULT, SIZE_MAX
from flowfabric.backends.postgres.server_check import Server
from flowfabric.backends.upgraded import tell_upgraded
from flowfabric.backends.urls import PASSWORD_FILE, public_url
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import PartitionCounts
from flowfabric.contract.secret_files import anchor, read_secret
from flowfabric.contract.states import Durability
from flowfabric.deadlines import within
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.backends.postgres")

POOL_SIZE_VARIABLE: Final = "FF_POSTGRES_POOL_SIZE"
SCHEMA_OPTION: Final = "schema"
POOL_SIZE_OPTION: Final = "pool_size"
POOLER_OPTION: Final = "pooler"
DURABILITY_OPTION: Final = "durability"
LISTENER_OPTION: Final = "listener"
ANSWER_TIMEOUT_S: Final = 10.0
"""How long a server and a schema may take to be looked at."""
MIGRATED_PER_SECOND: Final = 100_000
_OPTIONS: Final = (
    SCHEMA_OPTION,
    POOL_SIZE_OPTION,
    POOLER_OPTION,
    DURABILITY_OPTION,
    LISTENER_OPTION,
    PASSWORD_FILE,
)
_SCHEMES: Final = ("postgresql", "postgres")
_SCHEMA: Final = re.compile(r"[a-z_][a-z0-9_]{0,47}")
PORT_MAX: Final = 65_535
_PORT: Final = re.compile(r":([0-9]+)$")
_HOST_PORT: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\[\]:/@\s]+)(:[0-9]{1,5})?")
_TRANSACTION: Final = "transaction"


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed URL."""

    where: Where
    schema: str
    pool_size: int
    durability: Durability | None
    """The least durability of acknowledgements; None: the server's setting counts."""
    listener: Where | None
    """How to reach the server itself, to hear what it announces; None: there is only the proxy."""

    @property
    def public_url(self) -> str:
        """The URL for people: no credentials."""
        return self.where.address


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """The server and the store at a URL."""

    server: Server
    layout: Layout


def parse(url: str) -> Target:
    """Read a URL: `postgresql://user:password@host:port/database?option=value`.

    Options of this engine: `schema` (ff), `pool_size` (FF_POSTGRES_POOL_SIZE, else 10), `pooler=transaction` behind a
    proxy that pools transactions, `listener=host:port` of the server itself behind such a proxy,
    `durability=memory|fsync|replicated`, `password_file` with the password, which is read for each new connection.
    `url_options` reads the others.
    Raises: Misuse.
    """
    scheme, separator, _ = url.partition("://")
    if not separator or scheme not in _SCHEMES:
        raise Misuse("not a Postgres URL: write postgresql://user:password@host:port/database")
    try:
        parts = urllib.parse.urlsplit(url)
    except ValueError:
        raise Misuse(UNREADABLE_URL) from None
    if parts.fragment:
        raise Misuse("a Postgres URL takes no fragment: write # in a password as %23")
    mine: dict[str, str] = {}
    others: list[tuple[str, str]] = []
    try:
        options = urllib.parse.parse_qsl(
            parts.query, keep_blank_values=True, strict_parsing=bool(parts.query)
        )
    except ValueError:
        raise Misuse("the URL's options cannot be read: write ?name=value&name=value") from None
    for name, value in options:
        if name not in _OPTIONS:
            others.append((name, value))
        elif name in mine:
            raise Misuse(f"the option {name!r} is given twice in the URL")
        else:
            mine[name] = value
    asked = url_options.read(others)
    _, _, hosts = parts.netloc.rpartition("@")
    _check_ports(hosts)
    driver = dict(asked.driver)
    several = "," in hosts or "," in driver.get("host", "")
    where = Where(
        dsn=_with_options(parts, driver),
        address=public_url(url),
        is_pooled=_pooler(mine.get(POOLER_OPTION)) or asked.is_pooled,
        # With several hosts the one that takes writes is meant.
        target="primary" if several and "target_session_attrs" not in driver else None,
        settings=asked.settings,
        trusts_system=asked.trusts_system,
        timeout_s=asked.connect_timeout_s,
        password_file=_password_file(mine.get(PASSWORD_FILE), url),
    )
    return Target(
        where=where,
        schema=_schema(mine.get(SCHEMA_OPTION)),
        pool_size=_pool_size(mine.get(POOL_SIZE_OPTION)),
        durability=_durability(mine.get(DURABILITY_OPTION)),
        listener=_listener(mine.get(LISTENER_OPTION), where, parts, driver),
    )


def _check_ports(hosts: str) -> None:
    for host in hosts.split(","):
        port = _PORT.search(host)
        if port is not None and not 1 <= int(port[1]) <= PORT_MAX:
            raise Misuse("a port is a number from 1 to 65535: postgresql://host:5432/database")


def _schema(text: str | None) -> str:
    if text is None:
        return SCHEMA_DEFAULT
    if not _SCHEMA.fullmatch(text) or text.startswith("pg_") or text in ("public", "information_schema"):
        raise Misuse(
            "schema is a name of its own for the store: lower case letters, digits and underscores, at most 48, and "
            "neither public nor one of Postgres's"
        )
    return text


def _pool_size(text: str | None) -> int:
    where, given = (f"the option {POOL_SIZE_OPTION}", text)
    if given is None:
        where, given = POOL_SIZE_VARIABLE, os.environ.get(POOL_SIZE_VARIABLE)
    if given is None or not given.strip():
        return SIZE_DEFAULT
    if not given.isascii() or not given.isdigit() or not 1 <= int(given) <= SIZE_MAX:
        raise Misuse(f"{where} is a number of connections, 1 to {SIZE_MAX}")
    return int(given)


def _pooler(text: str | None) -> bool:
    if text not in (None, _TRANSACTION):
        raise Misuse("pooler is transaction, or left out")
    return text == _TRANSACTION


def _password_file(path: str | None, url: str) -> str:
    if not path:
        return ""
    login = urllib.parse.urlsplit(url).netloc.rpartition("@")[0]
    if ":" in login or any(part.startswith("password=") for part in url.partition("?")[2].split("&")):
        raise Misuse(
            "the URL holds a password and names a file with one (password_file): leave one of them out"
        )
    read_secret(PASSWORD_FILE, Path(path))
    return anchor(path)


def _durability(text: str | None) -> Durability | None:
    if text is None:
        return None
    try:
        return Durability(text)
    except ValueError:
        raise Misuse("durability is memory, fsync or replicated") from None


def _listener(
    text: str | None, where: Where, parts: urllib.parse.SplitResult, driver: dict[str, str]
) -> Where | None:
    if text is None:
        return None if where.is_pooled else where
    if not _HOST_PORT.fullmatch(text):
        raise Misuse("listener is host:port of the server itself")
    credentials, separator, _ = parts.netloc.rpartition("@")
    options = {name: value for name, value in driver.items() if name not in ("host", "port")}
    return msgspec.structs.replace(
        where,
        dsn=_with_options(parts._replace(netloc=f"{credentials}{separator}{text}"), options),
        address=f"{parts.scheme}://{text}{parts.path}",
        is_pooled=False,
        target=None,
    )


def _with_options(parts: urllib.parse.SplitResult, options: dict[str, str]) -> str:
    """Return the driver's URL. It would take an empty path, and a host without a port, for the defaults."""
    credentials, separator, hosts = parts.netloc.rpartition("@")
    if hosts and "port" in options and not any(map(_PORT.search, hosts.split(","))):
        parts = parts._replace(netloc=credentials + separator)
        options = options | {"host": urllib.parse.unquote(hosts)}
    path = "" if parts.path == "/" else parts.path
    return urllib.parse.urlunsplit(parts._replace(path=path, query=urllib.parse.urlencode(options)))


async def connect(where: Where, *, application: str = connecting.APPLICATION) -> Connection:
    """Open one connection, for setting up. Raises: Misuse, Unavailable."""
    try:
        return await connecting.open_connection(where, application=application)
    except (*ERRORS, ValueError) as error:
        refused = refused_at_opening(error, where.address)
        # What cannot be read of a URL may be secret, in a traceback too.
        raise refused from (None if isinstance(error, ValueError) else error)


async def look(connection: Connection, target: Target) -> Server:
    """Ask the server what it is.

    Raises: Misuse when it cannot keep executions, or promises less than was asked.
    """
    row = await connection.fetchrow(server_check.QUESTION)
    assert row is not None, "a SELECT without FROM has one row"
    server = Server(**dict(row))
    server_check.check_server(target.where.address, server)
    server_check.check_durability(target.where.address, server, target.durability)
    if server.is_unbounded:
        _LOG.warning(
            "store_unbounded",
            store=target.public_url,
            message="statements of this role may wait for ever, because the proxy takes no settings: run ALTER ROLE "
            f"... SET statement_timeout = '30s' and SET lock_timeout = '{connecting.LOCK_TIMEOUT_MS // 1_000}s'",
        )
    return server


async def _look_around(connection: Connection, target: Target) -> tuple[Server, SchemaState]:
    """Look at the server and at the schema, which takes a moment or else the server is not there."""
    async with within(ANSWER_TIMEOUT_S):
        return await look(connection, target), await migrate.inspect(connection, target.schema)


async def prepare(
    target: Target, *, clock: ManualClock | None, partitions: PartitionCounts | None
) -> tuple[ServerState, Connection]:
    """Look at the server and the schema; make the store when this is the first process, or replace its functions.

    Processes that start at once agree. The connection that was used is the caller's.
    Raises: Misuse (not a server that can keep executions, other partition counts, a schema that is newer, older,
        unfinished or another application's), Corrupt, Unavailable.
    """
    manual = clock is not None
    connection = await connect(target.where)
    try:
        server, stored = await _look_around(connection, target)
        found = migrate.plan(stored, target.schema, manual_clock=manual)
        if migrate.check(stored, found, target.schema):
            began = time.monotonic()
            done = await migrate.migrate(
                connection,
                target.schema,
                partitions=partitions,
                manual_now_ms=clock.now_ms() if clock is not None else None,
            )
            _tell(target, done, began)
            stored = await migrate.inspect(connection, target.schema)
        layout = stored.layout
        assert layout is not None, "a store that is up to date says what it is"
        check_partitions(layout.partitions, partitions)
        return ServerState(server=server, layout=layout), connection
    except BaseException as error:
        connection.terminate()
        if isinstance(error, ERRORS):
            raise refused_at_opening(error, target.where.address) from error
        raise


async def migrate_store(
    url: str, *, plan_only: bool, partitions: PartitionCounts | None, grant: Sequence[str]
) -> MigrationReport:
    """Bring a store up to date, or say what would be done; then let roles use it.

    Raises: as `prepare`; Misuse when a role is unknown.
    """
    target = parse(url)
    connection = await connect(target.where)
    try:
        _, stored = await _look_around(connection, target)
        found = migrate.plan(stored, target.schema)
        was = None
        if found.steps and not found.is_new:
            was = EarlierStore(
                format=len(stored.applied),
                becomes=len(migrate.MIGRATIONS),
                executions=await connection.fetchval(migrate.sql("estimate_executions", target.schema)),
                per_second=MIGRATED_PER_SECOND,
            )
        if stored.layout is not None:
            check_partitions(stored.layout.partitions, partitions)
        await migrate.check_roles(connection, grant)
        began = time.monotonic()
        if not plan_only:
            found = await migrate.migrate(connection, target.schema, partitions=partitions, grant=grant)
            _tell(target, found, began)
    except ERRORS as error:
        raise refused_at_opening(error, target.where.address) from error
    finally:
        connection.terminate()
    return MigrationReport(
        store=target.public_url,
        done=not plan_only,
        is_new=found.is_new,
        steps=tuple(f"{step.number:04} {step.name}" for step in found.steps),
        replaces_functions=found.replaces_functions,
        granted=tuple(grant),
        was=was,
    )


def _tell(target: Target, done: Plan, began: float) -> None:
    """Log what was migrated, if anything that was there before."""
    if done.steps and not done.is_new:
        was, becomes = done.steps[0].number - 1, done.steps[-1].number
        tell_upgraded(target.public_url, was, becomes, began)
