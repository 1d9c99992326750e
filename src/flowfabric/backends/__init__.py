"""Backends: where executions are kept. `connect` opens one by its URL; drivers are imported when they are needed."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from flowfabric.backends.clock import Clock, ManualClock, SystemClock
from flowfabric.backends.forked import keep_from_forks
from flowfabric.backends.inside import Inside
from flowfabric.backends.migrations import EarlierStore, MigrationReport
from flowfabric.backends.urls import POSTGRES, SCHEMES, VALKEY, kind_of, public_url
from flowfabric.contract import limits
from flowfabric.contract.backend import Backend, BackupReport, CopyReport
from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import PartitionCounts
from flowfabric.lazy_tasks import keep_tasks_lazy

__all__ = [
    "Clock",
    "ManualClock",
    "SystemClock",
    "back_up",
    "connect",
    "copy",
    "has_store",
    "inside",
    "is_older",
    "look_at_older",
    "migrate",
    "restore",
]

RETENTION_VARIABLE: Final = "FF_RETENTION_MS"
_DRIVERS: Final = {VALKEY: "hiredis", POSTGRES: "asyncpg"}


@contextmanager
def _driver_of(kind: str) -> Generator[None]:
    """Import a kind of store. Raises: Misuse when its driver is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name != _DRIVERS[kind]:
            raise
        raise Misuse(
            f"a {kind.capitalize()} store needs the driver: pip install 'flowfabric[{kind}]'"
        ) from error


async def connect(
    url: str,
    *,
    clock: Clock | None = None,
    partitions: PartitionCounts | None = None,
    retention_ms: int | None = None,
) -> Backend:
    """Open a store by its URL, made on first use.

    `sqlite:///relative.db`, `sqlite:////absolute.db`, or `sqlite:///:memory:` for one that lives as long as it is
    open; `valkey://host:port/db`, `valkeys://` with TLS, `valkey+cluster://host:port,host:port`,
    `valkey+unix:///path.sock`; `postgresql://host:port/database` (`postgres://` is the same). `clock` defaults to the
    store's own or the host's. `partitions` are fixed when a store is made; later they must agree. `retention_ms` is
    how long finished executions are kept when neither they nor their kind say; without it FF_RETENTION_MS, or else what
    the store was made with: a week, on Valkey and in those of earlier versions a day.

    Raises: Misuse when the URL names nothing that can be opened or the store is not ours to open, Corrupt when it is
    damaged, Unavailable when it cannot be reached. In none of these cases anything was changed.
    """
    keep_tasks_lazy()
    if retention_ms is None:
        retention_ms = _retention_from_environment()
    scheme = url.partition(":")[0]
    match SCHEMES.get(scheme):
        case "sqlite":
            from flowfabric.backends.sqlite.backend import open_backend

            return keep_from_forks(
                await open_backend(
                    url, clock=clock or SystemClock(), partitions=partitions, retention_ms=retention_ms
                )
            )
        case "valkey":
            with _driver_of(VALKEY):
                from flowfabric.backends.valkey.backend import open_backend as open_valkey
            return keep_from_forks(
                await open_valkey(url, clock=clock, partitions=partitions, retention_ms=retention_ms)
            )
        case "postgres":
            with _driver_of(POSTGRES):
                from flowfabric.backends.postgres.backend import open_backend as open_postgres
            return keep_from_forks(
                await open_postgres(url, clock=clock, partitions=partitions, retention_ms=retention_ms)
            )
        case _:
            raise Misuse(
                f"no store has the URL scheme {public_url(scheme)[:20]!r}: use sqlite:///file.db, "
                "sqlite:////absolute/file.db, sqlite:///:memory:, valkey://host:port/0, "
                "valkey+cluster://host:port,host:port or postgresql://host:port/database"
            )


def _retention_from_environment() -> int | None:
    text = os.environ.get(RETENTION_VARIABLE, "").strip()
    if not text:
        return None
    if not (text.isascii() and text.isdecimal()) or int(text) > limits.DURATION_MAX_MS:
        raise Misuse(
            f"{RETENTION_VARIABLE} is a number of milliseconds up to {limits.DURATION_MAX_MS}, not {text[:40]!r}"
        )
    return int(text)


async def migrate(
    url: str,
    *,
    plan_only: bool = False,
    partitions: PartitionCounts | None = None,
    grant: Sequence[str] = (),
) -> MigrationReport:
    """Bring a store up to date, made when there is none; with `plan_only` say what would be done and change nothing.

    Stores that do this by themselves whenever they are opened are left to it. `grant` names database roles that may
    use the store from now on, without any right to change its schema; only Postgres has such roles.

    Raises: Misuse when this role may not, the store is newer, unfinished or another application's; Corrupt,
        Unavailable.
    """
    if kind_of(url) == POSTGRES:
        with _driver_of(POSTGRES):
            from flowfabric.backends.postgres.opening import migrate_store
        return await migrate_store(url, plan_only=plan_only, partitions=partitions, grant=grant)
    if grant:
        raise Misuse("only a Postgres store has roles to grant it to")
    was = await look_at_older(url)
    if not plan_only:
        backend = await connect(url, partitions=partitions)
        await backend.close()
    return MigrationReport(store=public_url(url), done=not plan_only, when_opened=True, was=was)


async def has_store(url: str) -> bool:
    """Say whether a server that a URL names has a store. Nothing is written. Of a file, its path tells.

    Raises: Misuse, Unavailable.
    """
    match kind_of(url):
        case "postgres":
            return not (await migrate(url, plan_only=True)).is_new
        case "valkey":
            with _driver_of(VALKEY):
                from flowfabric.backends.valkey.restoring import is_made
            return await is_made(url)
        case _:
            return True


async def is_older(url: str) -> bool:
    """Say whether an earlier version made the store at a URL, so that opening it would upgrade it. Nothing is written.

    Raises: Misuse, Corrupt, Unavailable.
    """
    return await look_at_older(url) is not None


async def look_at_older(url: str) -> EarlierStore | None:
    """Describe a store of an earlier version, which opening would upgrade; else None. Nothing is written.

    Raises: Misuse, Corrupt, Unavailable.
    """
    match kind_of(url):
        case "postgres":
            return (await migrate(url, plan_only=True)).was
        case "valkey":
            with _driver_of(VALKEY):
                from flowfabric.backends.valkey.restoring import look_at_older as look_at_valkey
            return await look_at_valkey(url)
        case "sqlite":
            from flowfabric.backends.sqlite import opening

            return await asyncio.to_thread(opening.look_at_older, opening.parse_url(url))
        case _:
            return None


async def back_up(
    url: str,
    destination: Path,
    *,
    program: str = "",
    progress: Callable[[int, int], None] | None = None,
) -> BackupReport:
    """Copy a store of any version, as it is, to a new file while it is in use.

    program: `pg_dump`, for Postgres.
    Raises: Misuse for a Valkey store, with what to do instead, and when it cannot be copied; Corrupt, Unavailable.
    """
    kind = kind_of(url)
    if kind == VALKEY:
        from flowfabric.backends.valkey.maintenance import not_copied

        raise not_copied(destination)
    if kind == POSTGRES:
        from flowfabric.backends.postgres.backups import dump

        return await dump(url, destination, program)
    if not await is_older(url):
        backend = await connect(url)
        try:
            return await backend.maintenance.backup(destination, progress=progress)
        finally:
            await backend.close()
    from flowfabric.backends.sqlite.restoring import copy_older

    # Opening it would upgrade it, and this is the way back.
    return await asyncio.to_thread(copy_older, url, destination, progress=progress)


async def restore(
    url: str,
    *,
    copies: Sequence[str],
    program: str = "",
    progress: Callable[[int, int], None] | None = None,
) -> int:
    """Fill a store that does not exist from its backup; nothing is ever replaced.

    copies: the backup's file; for Valkey the URLs of running servers that have loaded one each.
    program: `pg_restore`, for Postgres.
    Returns how many partitions of a Valkey cluster had runs and are in none of the copies.
    Raises: Misuse when there is a store already or the copies hold none, Corrupt, Unavailable.
    """
    kind = kind_of(url)
    if kind == VALKEY:
        from flowfabric.backends.valkey.restoring import restore as restore_valkey

        return await restore_valkey(url, copies, progress=progress)
    if len(copies) != 1:
        raise Misuse("the backup of this store is one file")
    if kind == POSTGRES:
        from flowfabric.backends.postgres.backups import restore as restore_postgres

        await restore_postgres(url, Path(copies[0]), program)
        return 0
    from flowfabric.backends.sqlite.restoring import restore as restore_sqlite

    await asyncio.to_thread(restore_sqlite, url, Path(copies[0]), progress=progress)
    return 0


async def copy(
    source: str, destination: str, *, progress: Callable[[int, int], None] | None = None
) -> CopyReport:
    """Copy a store into another one, of whatever kind, while it is in use; made anew, it writes what has changed since.

    Raises: Misuse when the other store has work of its own, Corrupt, Unavailable.
    """
    from flowfabric.backends.copying import copy_store

    original = await connect(source)
    try:
        partitions = (await original.capabilities()).partitions
        copied = await connect(destination, partitions=partitions)
        try:
            return await copy_store(original, copied, progress)
        finally:
            await copied.close()
    finally:
        await original.close()


def inside(connection: object, *, schema: str | None = None) -> Inside:
    """Return a transaction of an application's in which executions can be created, by its connection or session.

    asyncpg, psycopg and SQLAlchemy, on the Postgres database that holds the store. `schema` is the store's, `ff`
    unless it was made in another.

    Raises: Misuse for any other connection, and for one that would commit by itself.
    """
    from flowfabric.backends.postgres import enqueue

    return enqueue.inside(connection, schema if schema is not None else enqueue.SCHEMA_DEFAULT)
