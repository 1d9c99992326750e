"""Creating executions inside an application's own transaction, on its own connection.

Two statements: one asks what a create depends on, one creates. What to send and what the answers mean is written once,
as a generator; how a statement is executed is all that differs between asyncpg, psycopg and SQLAlchemy, blocking or
not. What must stay true: nothing here begins, commits or rolls back; a refusal comes before anything is written and
leaves the transaction as it was; and parameters are plain text and numbers with their types said in the
statement, whatever codecs and row factories the application has set.
"""

from __future__ import annotations

import re
import sys
from base64 import b64decode
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, Final, TypeVar

import msgspec

from flowfabric.backends import reply
from flowfabric.backends.inside import Outcome
from flowfabric.backends.postgres import shapes
from flowfabric.backends.postgres.shapes import CreateCall, TaskDefaults
from flowfabric.contract import limits
from flowfabric.contract.creating import says_the_same
from flowfabric.contract.errors import Misuse, Refused, Unavailable
from flowfabric.contract.execution import ExecutionCreate
from flowfabric.contract.ids import ExecutionId, PartitionCounts
from flowfabric.contract.payloads import Payload

SCHEMA_DEFAULT: Final = "ff"
STALE: Final = "stale_catalog"
_NO_STORE: Final = frozenset({"3F000", "42883", "42P01"})
_NO_RIGHTS: Final = "42501"
_ALONE: Final = "no transaction is under way, so that this would be committed by itself"
_SCHEMA: Final = re.compile(r"[a-z_][a-z0-9_]{0,62}")
_TRIES: Final = 8
_FIRST_INPUT: Final = "first_input"
"""Among the details of a conflict: the input that the key was first used with, where this one may say the same."""
_OUTLINE: Final = (
    "SELECT flow_partitions, now_ms, kind, defaults, (CAST({} AS text[]))[1] "
    "FROM {schema}.enqueue_outline(CAST({} AS text), CAST({} AS text[]))"
)
"""Its first parameter is an array of one NULL: with `array_nulls=off`, a driver that sends text makes that a word."""
_AS_TEXT: Final = {"uuid": "CAST({} AS text[])", "bytea": "CAST(CAST({} AS text[]) AS bytea[])"}
"""Bytes go as hexadecimal text: without `standard_conforming_strings`, psycopg escapes an array of bytes twice."""
_TYPES: Final = [_AS_TEXT.get(kind, f"CAST({{}} AS {kind}[])") for kind in shapes.TYPES]
_CREATE: Final = (
    "SELECT at, code, message, details, status, execution_id, public_state, created_at_ms "
    "FROM {schema}.enqueue_create("
)

Value = TypeVar("Value")
Rows = Sequence[Sequence[Any]]
Statement = tuple[str, tuple[Any, ...]]
"""Text with `{}` where a parameter goes and `{schema}` where the schema goes, and the parameters."""
Steps = Generator[Statement, Rows, Value]


# What is said ---------------------------------------------------------------------------------------------------------


def now() -> Steps[int]:
    """Ask for the store's time."""
    rows = yield from _read_outline()
    return int(rows[0][1])


def partitions() -> Steps[PartitionCounts]:
    """Ask how many partitions the store has."""
    rows = yield from _read_outline()
    return PartitionCounts(flow=int(rows[0][0]))


def create_many(commands: Sequence[ExecutionCreate]) -> Steps[list[Outcome]]:
    """Create executions, each with its own outcome."""
    outcomes: list[Outcome] = []
    for chunk in shapes.chunks(commands):
        outcomes += yield from _create_chunk(chunk)
    return outcomes


def _create_chunk(commands: Sequence[ExecutionCreate]) -> Steps[list[Outcome]]:
    minted: dict[int, ExecutionId] = {}
    for _ in range(_TRIES):
        counts, published, retention_ms = yield from _outline(commands)
        outcomes: dict[int, Outcome] = {}
        again: dict[int, ExecutionCreate] = {}
        sent: list[tuple[int, CreateCall]] = []
        for at, command in enumerate(commands):
            try:
                command.check()
                prepared = shapes.prepare(
                    command,
                    published.get((command.namespace, command.kind)),
                    counts,
                    retention_ms,
                    minted.get(at),
                )
            except Refused as refused:
                outcomes[at] = refused
            else:
                minted[at] = prepared.definition.execution_id
                sent.append((at, prepared))
        if sent:
            columns = [
                [f"\\x{each.hex()}" for each in column] if kind == "bytea" else column
                for kind, column in zip(
                    shapes.TYPES, shapes.columns_of([call for _, call in sent]), strict=True
                )
            ]
            if not any(columns[-1]):
                # A store of an earlier version does not know it.
                columns.pop()
            rows = yield f"{_CREATE}{', '.join(_TYPES[: len(columns)])})", tuple(columns)
            if any(row[1] == STALE for row in rows):
                # A worker has published others since the first statement.
                continue
            for position, code, message, details, *answer in rows:
                at, prepared = sent[int(position) - 1]
                if code is None:
                    outcomes[at] = shapes.answer_of(prepared, *answer)
                    continue
                found: dict[str, Any] = msgspec.json.decode(details) if details else {}
                first = found.pop(_FIRST_INPUT, None)
                outcomes[at] = reply.refusal(code, message, [part for pair in found.items() for part in pair])
                if first is not None:
                    known = Payload(b64decode(first), commands[at].input.content_type)
                    if known != commands[at].input and says_the_same(known, commands[at].input):
                        again[at] = msgspec.structs.replace(commands[at], input=known)
        if again:
            repeated = yield from _create_chunk(list(again.values()))
            outcomes.update(zip(again, repeated, strict=True))
        return [outcomes[at] for at in range(len(commands))]
    raise Unavailable(shapes.UNSETTLED)


def _outline(
    commands: Sequence[ExecutionCreate],
) -> Steps[tuple[PartitionCounts, dict[tuple[str, str], TaskDefaults], int]]:
    """Ask what the creates depend on: partitions, what workers have published, the retention of the store."""
    published: dict[tuple[str, str], TaskDefaults] = {}
    counts: PartitionCounts | None = None
    retention_ms = limits.RETENTION_DEFAULT_MS
    for namespace in sorted({command.namespace for command in commands}):
        kinds = sorted({command.kind for command in commands if command.namespace == namespace})
        rows = yield from _read_outline(namespace, kinds)
        counts = PartitionCounts(flow=int(rows[0][0]))
        for _, _, kind, stored, _ in rows:
            if stored is None:
                continue
            found = shapes.published_of(bytes(stored))
            if kind:
                published[namespace, kind] = found
            elif found.defaults.policy is not None:
                retention_ms = found.defaults.policy.retention_ms or retention_ms
    assert counts is not None, "there is a command"
    return counts, published, retention_ms


def _read_outline(namespace: str = "", kinds: Sequence[str] = ()) -> Steps[Rows]:
    """Read the rows of the store and of published tasks. Raises: `Misuse` where nothing can be enqueued."""
    rows = yield _OUTLINE, ([None], namespace, ["", *kinds])
    if not rows:
        raise Misuse("this schema holds no store: run `flowfabric migrate` on this database")
    if rows[0][-1] is not None:
        raise Misuse(
            "this connection cannot send NULL in an array: run `SET LOCAL array_nulls = on` before enqueueing"
        )
    return rows


# How it is said -------------------------------------------------------------------------------------------------------


class Blocking(msgspec.Struct, frozen=True):
    """A connection that blocks: how parameters are marked in a statement, and how it is executed."""

    mark: str
    execute: Callable[[str, Sequence[Any]], Rows]


class AsyncConnection(msgspec.Struct, frozen=True):
    """A connection that is awaited."""

    mark: str
    execute: Callable[[str, Sequence[Any]], Awaitable[Rows]]


class Inside:
    """A transaction of an application's, on one connection."""

    def __init__(self, way: Blocking | AsyncConnection, schema: str) -> None:
        self._way = way
        self._schema = schema

    async def now_ms(self) -> int:
        """Return the store's time."""
        return await self._go(now())

    async def partitions(self) -> PartitionCounts:
        """Return how many partitions the store has."""
        return await self._go(partitions())

    async def create_many(self, commands: Sequence[ExecutionCreate]) -> list[Outcome]:
        """Create executions that exist once the transaction is committed; refusals are values."""
        return await self._go(create_many(commands))

    def now_ms_sync(self) -> int:
        """Return the store's time, on a connection that blocks."""
        return self._go_sync(now())

    def partitions_sync(self) -> PartitionCounts:
        """As `partitions`, on a connection that blocks."""
        return self._go_sync(partitions())

    def create_many_sync(self, commands: Sequence[ExecutionCreate]) -> list[Outcome]:
        """As `create_many`, on a connection that blocks."""
        return self._go_sync(create_many(commands))

    async def _go(self, steps: Steps[Value]) -> Value:
        way = self._way
        if not isinstance(way, AsyncConnection):
            raise Misuse("this connection blocks: use flowfabric.enqueue_sync")
        try:
            statement, parameters = next(steps)
            while True:
                rows = await way.execute(self._text(statement, way.mark), parameters)
                statement, parameters = steps.send(rows)
        except StopIteration as stopped:
            return stopped.value
        except Exception as error:
            explained = self._explain(error)
            if explained is None:
                raise
            raise explained from error

    def _go_sync(self, steps: Steps[Value]) -> Value:
        way = self._way
        if isinstance(way, AsyncConnection):
            raise Misuse("this connection is awaited: use `await flowfabric.enqueue(...)`")
        try:
            statement, parameters = next(steps)
            while True:
                rows = way.execute(self._text(statement, way.mark), parameters)
                statement, parameters = steps.send(rows)
        except StopIteration as stopped:
            return stopped.value
        except Exception as error:
            explained = self._explain(error)
            if explained is None:
                raise
            raise explained from error

    def _text(self, template: str, mark: str) -> str:
        places = (mark.format(at) for at in range(1, template.count("{}") + 1))
        return template.format(*places, schema=self._schema)

    def _explain(self, error: Exception) -> Misuse | None:
        """Return a clearer error for a missing store or missing rights; None for other errors."""
        driver = getattr(error, "orig", error)
        # psycopg 2, below SQLAlchemy, has another name for it.
        state = getattr(driver, "sqlstate", None) or getattr(driver, "pgcode", None)
        schema = self._schema
        if state in _NO_STORE:
            return Misuse(
                f"there is no FlowFabric in schema {schema} of this database, or another version: "
                "run `flowfabric migrate`"
            )
        if state == _NO_RIGHTS:
            return Misuse(
                f"the database role may not enqueue: GRANT USAGE ON SCHEMA {schema} and EXECUTE ON FUNCTION "
                f"{schema}.enqueue_outline, {schema}.enqueue_create TO it"
            )
        return None


def inside(connection: Any, schema: str = SCHEMA_DEFAULT) -> Inside:
    """Return a transaction of an application's, by its connection or session.

    asyncpg connections (also of a pool); psycopg 3 connections, blocking or not; SQLAlchemy connections and sessions,
    blocking or not, on whatever driver for Postgres. Raises: Misuse for anything else, for a connection that would
    commit by itself, and for a schema's name that FlowFabric does not make.
    """
    if _SCHEMA.fullmatch(schema) is None:
        raise Misuse(f"{schema!r} is not the name of a schema that FlowFabric makes")
    # Only the connection's own driver is sure to be whole: another thread may be importing one of the others.
    kinds: tuple[type, ...] = (*type(connection).__mro__, *connection.__class__.__mro__)
    packages = {kind.__module__.partition(".")[0] for kind in kinds}
    for module, find in (("asyncpg", _asyncpg), ("psycopg", _psycopg), ("sqlalchemy", _sqlalchemy)):
        if module in packages and (way := find(connection)) is not None:
            return Inside(way, schema)
    raise Misuse(
        f"cannot enqueue on a {type(connection).__module__}.{type(connection).__qualname__}: give an asyncpg, psycopg "
        "or SQLAlchemy connection or session"
    )


def _asyncpg(connection: Any) -> AsyncConnection | None:
    driver: Any = sys.modules["asyncpg"]
    # asyncpg's `isinstance` does not look through a proxy, such as Datadog's.
    if not issubclass(connection.__class__, (driver.Connection, driver.pool.PoolConnectionProxy)):
        return None
    if not connection.is_in_transaction():
        raise Misuse(f"{_ALONE}: use `async with connection.transaction():`")
    return AsyncConnection("${}", lambda statement, parameters: connection.fetch(statement, *parameters))


def _psycopg(connection: Any) -> Blocking | AsyncConnection | None:
    driver: Any = sys.modules["psycopg"]
    is_async = isinstance(connection, driver.AsyncConnection)
    if not is_async and not isinstance(connection, driver.Connection):
        return None
    if connection.autocommit and connection.info.transaction_status is driver.pq.TransactionStatus.IDLE:
        raise Misuse(f"{_ALONE}: use `with connection.transaction():`, or no autocommit")

    def execute(statement: str, parameters: Sequence[Any]) -> Rows:
        with connection.cursor(row_factory=driver.rows.tuple_row) as cursor:
            return cursor.execute(statement, parameters).fetchall()

    async def execute_async(statement: str, parameters: Sequence[Any]) -> Rows:
        async with connection.cursor(row_factory=driver.rows.tuple_row) as cursor:
            await cursor.execute(statement, parameters)
            return await cursor.fetchall()

    numbered = tuple(
        getattr(driver, name) for name in ("RawCursor", "AsyncRawCursor") if hasattr(driver, name)
    )
    mark = "${}" if numbered and issubclass(connection.cursor_factory, numbered) else "%s"
    return AsyncConnection(mark, execute_async) if is_async else Blocking(mark, execute)


def _sqlalchemy(connection: Any) -> Blocking | AsyncConnection | None:
    library: Any = sys.modules["sqlalchemy"]
    orm: Any = sys.modules.get("sqlalchemy.orm")
    aio: Any = sys.modules.get("sqlalchemy.ext.asyncio")
    scoped = (getattr(orm, "scoped_session", None), getattr(aio, "async_scoped_session", None))
    is_scoped = isinstance(connection, tuple(kind for kind in scoped if kind is not None))
    raw = connection() if is_scoped else connection

    def execute(statement: str, parameters: Sequence[Any]) -> Rows:
        return raw.execute(library.text(statement), _name_parameters(parameters)).all()

    async def execute_async(statement: str, parameters: Sequence[Any]) -> Rows:
        connection = await raw.connection() if isinstance(raw, aio.AsyncSession) else raw
        _check(connection.sync_connection)
        return (await connection.execute(library.text(statement), _name_parameters(parameters))).all()

    if isinstance(raw, library.Connection):
        _check(raw)
        return Blocking(":p{}", execute)
    if orm is not None and isinstance(raw, orm.Session):
        _check(raw.connection())
        return Blocking(":p{}", execute)
    if aio is not None and isinstance(raw, (aio.AsyncConnection, aio.AsyncSession)):
        return AsyncConnection(":p{}", execute_async)
    return None


def _name_parameters(parameters: Sequence[Any]) -> dict[str, Any]:
    return {f"p{at}": value for at, value in enumerate(parameters, 1)}


def _check(connection: Any) -> None:
    if connection is None:
        raise Misuse("the connection has not been started: use `async with engine.begin() as connection:`")
    if connection.dialect.name != "postgresql":
        raise Misuse(
            f"the connection is to {connection.dialect.name}: the store must be in the same Postgres database"
        )
    if getattr(connection.connection.dbapi_connection, "autocommit", False):
        raise Misuse(f"{_ALONE}: the connection is in AUTOCOMMIT mode")
