"""Backups by Postgres's own programs: `pg_dump` copies a store of any version, and `pg_restore` brings it back."""

from __future__ import annotations

import asyncio
import os
import re
import time
import urllib.parse
from pathlib import Path
from typing import Final

from flowfabric.backends import copies
from flowfabric.backends.postgres import opening
from flowfabric.backends.postgres.connecting import Where
from flowfabric.backends.postgres.driver import ERRORS
from flowfabric.backends.postgres.url_options import WHEN_CONNECTING
from flowfabric.contract.backend import BackupReport
from flowfabric.contract.errors import Misuse, Unavailable

_STORE: Final = re.compile(r"^\d+; \d+ \d+ TABLE ([a-z0-9_]+) function_set ", re.MULTILINE)
"""The entry in a dump's table of contents that names the schema of a store."""
LINES_SHOWN: Final = 5


async def dump(url: str, destination: Path, program: str) -> BackupReport:
    """Copy a store's schema to a new file while it is in use: one consistent state.

    Raises: Misuse when it cannot be copied, with what `pg_dump` says.
    """
    started = time.monotonic()
    target = opening.parse(url)
    partial = copies.partial_name(destination)
    try:
        partial.touch(mode=0o600)
        await _run(
            program,
            target,
            "--format=custom",
            f"--schema={target.schema}",
            f"--file={partial}",
            failure=f"{target.public_url} was not copied",
        )
        size = copies.publish(partial, destination)
    finally:
        copies.remove(partial)
    elapsed_ms = int((time.monotonic() - started) * 1_000)
    return BackupReport(path=str(destination), bytes=size, elapsed_ms=elapsed_ms)


async def restore(url: str, dump: Path, program: str) -> None:
    """Play a dump back into a database that has no store, in one transaction: all of it, or nothing.

    The role that does it owns what it makes; rights of others are not in a store's dump.
    Raises: Misuse when there is a store already or the dump cannot be restored, Unavailable.
    """
    target = opening.parse(url)
    if not await _is_missing(url):
        raise Misuse(
            f"there is a store already at {target.public_url}, schema {target.schema}, and nothing is replaced",
            next="restore into an empty database. If nothing in this store is wanted, stop every server and worker "
            f"that uses it, and run DROP SCHEMA {target.schema} CASCADE",
        )
    failure = f"{dump} was not restored, and nothing was changed"
    schemas: list[str] = _STORE.findall(await _run(program, target, "--list", str(dump), failure=failure))
    if target.schema not in schemas:
        raise Misuse(
            f"{failure}: it holds no store in the schema {target.schema}",
            next=f"name its schema in the URL: ?schema={schemas[0]}"
            if schemas
            else "name a file that flowfabric admin backup wrote",
        )
    options = ("--single-transaction", "--exit-on-error", "--no-owner", "--no-privileges")
    await _run(program, target, *options, str(dump), failure=failure)
    await _close_functions(target, schemas)


async def _close_functions(target: opening.Target, schemas: list[str]) -> None:
    """Postgres lets every role call a restored function, and these run with their owner's rights."""
    statement = f"REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {', '.join(schemas)} FROM PUBLIC"
    try:
        connection = await opening.connect(target.where)
        try:
            await connection.execute(statement)
        finally:
            connection.terminate()
    except (*ERRORS, Unavailable) as error:
        raise Unavailable(
            f"the store is restored, but every role may still call its functions: {error}",
            next=f"run {statement}",
        ) from error


async def _is_missing(url: str) -> bool:
    return (await opening.migrate_store(url, plan_only=True, partitions=None, grant=())).is_new


async def _run(program: str, target: opening.Target, *words: str, failure: str) -> str:
    """Run a program on a database and return its output. Raises: Misuse, with `failure` and its error output."""
    address, secrets = _connection(target.listener or target.where)
    process = await asyncio.create_subprocess_exec(
        program,
        "--no-password",
        f"--dbname={address}",
        *words,
        env={**os.environ, **secrets},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        output, complaint = await process.communicate()
    except BaseException:
        process.kill()
        await process.wait()
        raise
    if not process.returncode:
        return output.decode("utf-8", "replace")
    lines = complaint.decode("utf-8", "replace").strip().splitlines()[:LINES_SHOWN]
    cause = " ".join(lines) or f"{Path(program).name} exited with {process.returncode}"
    raise Misuse(f"{failure}: {cause}")


def _connection(where: Where) -> tuple[str, dict[str, str]]:
    """Return a URL for Postgres's programs, without the password: `ps` shows it. That goes into the environment."""
    parts = urllib.parse.urlsplit(where.dsn)
    login, at, hosts = parts.netloc.rpartition("@")
    user, _, password = login.partition(":")
    options = dict(urllib.parse.parse_qsl(parts.query, keep_blank_values=True))
    password = where.password or options.pop("password", urllib.parse.unquote(password))
    if "database" in options:
        options["dbname"] = options.pop("database")
    options |= {name: value for name, value in where.settings if name in WHEN_CONNECTING}
    if where.trusts_system:
        options["sslrootcert"] = "system"
    query = urllib.parse.urlencode(options, quote_via=urllib.parse.quote)
    address = f"postgresql://{user}{at}{hosts}{parts.path}?{query}"  # the slashes stay without a host
    return address, {"PGPASSWORD": password} if password else {}
