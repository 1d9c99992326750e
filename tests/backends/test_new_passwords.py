"""A store's password is changed while programs have it open: they go on with the new one, from its file."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import asyncpg
import pytest

from flowfabric import backends
from flowfabric.contract.backend import Backend
from flowfabric.contract.errors import Misuse, Unavailable
from flowfabric.provision.postgres import PostgresServer
from flowfabric.provision.valkey import ValkeyServer
from tests.backends.working import create

Change = Callable[[str], object]
"""Gives the user another password, and drops all connections."""


@asynccontextmanager
async def valkey(folder: Path) -> AsyncIterator[tuple[str, Change]]:
    with ValkeyServer(folder) as server:
        known = ""

        async def change(password: str) -> None:
            nonlocal known
            lines = [f"AUTH {known}"] if known else []
            lines += [f"CONFIG SET requirepass {password}", "CLIENT KILL TYPE normal"]
            with socket.create_connection(("127.0.0.1", server.port)) as line:
                for each in lines:
                    line.sendall(f"{each}\r\n".encode())
                    assert line.recv(99)[:1] in (b"+", b":"), each
            known = password

        yield f"valkey://127.0.0.1:{server.port}/0", change


@asynccontextmanager
async def postgres(folder: Path) -> AsyncIterator[tuple[str, Change]]:
    server = PostgresServer(folder)
    server.start()
    try:
        admin = await asyncpg.connect(server.url)
        await admin.execute("CREATE ROLE worker LOGIN")
        await admin.execute("GRANT CREATE ON DATABASE postgres TO worker")

        async def change(password: str) -> None:
            await admin.execute(f"ALTER ROLE worker PASSWORD '{password}'")
            await admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'worker'"
            )

        yield f"postgresql://worker@127.0.0.1:{server.port}/postgres", change
        await admin.close()
    finally:
        server.discard()


STORES: Final = {"valkey": valkey, "postgres": postgres}


async def _works(backend: Backend) -> None:
    assert await create(backend)


@pytest.mark.parametrize("kind", STORES)
async def test_an_open_store_takes_the_new_password(kind: str, tmp_path: Path) -> None:
    """Between the change and the new file calls end as unavailable; then they work, without a restart."""
    secret = tmp_path / "secret"
    secret.write_text("first\n")
    secret.chmod(0o600)
    async with STORES[kind](tmp_path / "server") as (url, change):
        await change("first")
        with contextlib.chdir(tmp_path):  # a task may change the working directory later
            backend = await backends.connect(f"{url}?password_file={secret.name}")
        try:
            await _works(backend)
            await change("second")
            with pytest.raises(Unavailable):
                await _works(backend)
            secret.write_text("second\n")
            await _works(backend)
        finally:
            await backend.close()


@pytest.mark.parametrize("url", ["valkey://:p@h/0", "valkey+unix:///s?password=p", "postgresql://u:p@h/d"])
async def test_two_passwords_are_refused(url: str, tmp_path: Path) -> None:
    """A URL that holds a password names no file with another."""
    with pytest.raises(Misuse, match="leave one of them out"):
        await backends.connect(f"{url}{'&' if '?' in url else '?'}password_file={tmp_path}/secret")
