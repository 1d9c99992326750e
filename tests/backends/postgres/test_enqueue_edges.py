"""Transactional enqueue at its edges: nothing to enqueue, and connections that are set up unusually."""

from __future__ import annotations

import json
import sys
from types import ModuleType

import asyncpg
import psycopg
import pytest

import flowfabric
from flowfabric import Misuse
from tests.backends import working
from tests.backends.postgres import work


async def test_nothing_to_enqueue(place: str) -> None:
    """No sets of arguments are no executions, on every kind of connection."""
    async with work.opened(place) as (_,):
        connection = await asyncpg.connect(place)
        async with connection.transaction():
            assert await flowfabric.enqueue_many(connection, "k", []) == []
        await connection.close()
        with psycopg.connect(place) as line:
            assert flowfabric.enqueue_many_sync(line, "k", []) == []


async def test_cursors_with_other_marks(place: str) -> None:
    """A connection whose cursors mark parameters in Postgres's own way is as good as any other."""
    async with work.opened(place) as (backend,):
        for factory in (psycopg.Cursor, psycopg.ClientCursor, psycopg.RawCursor):
            with psycopg.connect(place, cursor_factory=factory) as line:
                flowfabric.enqueue_sync(line, "k", a=1)
        for factory in (psycopg.AsyncCursor, psycopg.AsyncClientCursor, psycopg.AsyncRawCursor):
            async with await psycopg.AsyncConnection.connect(place, cursor_factory=factory) as line:
                await flowfabric.enqueue(line, "k", a=1)
        assert len(await working.claim(backend, max_tasks=10)) == 6


async def test_savepoints_and_failed_transactions(place: str) -> None:
    """What is enqueued after a savepoint goes with it; a transaction that has failed says so itself."""
    async with work.opened(place) as (backend,):
        connection = await asyncpg.connect(place)
        async with connection.transaction():
            kept = await flowfabric.enqueue(connection, "k", idempotency_key="kept")
            with pytest.raises(LookupError):
                async with connection.transaction():
                    await flowfabric.enqueue(connection, "other", idempotency_key="dropped")
                    raise LookupError
            again = await flowfabric.enqueue(connection, "other", idempotency_key="dropped")
            assert not again.duplicate
        with pytest.raises(asyncpg.InFailedSQLTransactionError):
            async with connection.transaction():
                with pytest.raises(asyncpg.DivisionByZeroError):
                    await connection.execute("SELECT 1 / 0")
                await flowfabric.enqueue(connection, "k")
        with pytest.raises(Misuse, match="no transaction"):
            await flowfabric.enqueue(connection, "k")
        await connection.close()
        leases = await working.claim(backend, max_tasks=10)
        assert {lease.execution_id for lease in leases} == {kept.id, again.id}


@pytest.mark.parametrize("factory", [psycopg.Cursor, psycopg.ClientCursor])
async def test_the_settings_of_an_old_application(place: str, factory: type[psycopg.Cursor]) -> None:
    """Its session reads backslashes and writes bytes in former ways. Each byte of the input arrives."""
    text = "\\x41 \\\\ ' \" {NULL} é"
    settings = "-c standard_conforming_strings=off -c bytea_output=escape -c default_transaction_isolation=serializable"
    async with work.opened(place) as (backend,):
        with psycopg.connect(place, cursor_factory=factory, options=settings) as line:
            flowfabric.enqueue_sync(line, "k", text=text, tags={"shop.name": text})
        (lease,) = await working.claim(backend)
    assert lease.input is not None
    assert (json.loads(lease.input.data), lease.tags["shop.name"]) == ({"text": text}, text)


async def test_a_session_without_nulls_in_arrays(place: str) -> None:
    """The refusal leaves the transaction usable, and its advice works."""
    async with work.opened(place) as (backend,):
        with psycopg.connect(place, options="-c array_nulls=off") as line:
            with pytest.raises(Misuse, match="SET LOCAL array_nulls = on"):
                flowfabric.enqueue_sync(line, "k")
            line.execute("SET LOCAL array_nulls = on")
            enqueued = flowfabric.enqueue_sync(line, "k")
        assert [lease.execution_id for lease in await working.claim(backend, max_tasks=2)] == [enqueued.id]


def test_while_another_thread_imports_another_driver(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the first client of a web server's process does. The module is there before its names are."""
    with psycopg.connect(place) as connection, monkeypatch.context() as patched:
        patched.setitem(sys.modules, "asyncpg", ModuleType("asyncpg"))
        assert not flowfabric.enqueue_sync(connection, "ship").duplicate
