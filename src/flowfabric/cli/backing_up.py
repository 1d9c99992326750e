"""Copying a store to a file, for `admin backup` and before an upgrade."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from flowfabric.cli import target
from flowfabric.contract.backend import BackupReport
from flowfabric.contract.errors import Misuse


def check_destination(destination: Path) -> None:
    """Refuse a file that exists, or that has no folder to be in. Raises: `Misuse`."""
    if destination.exists():
        raise Misuse(f"{destination} exists already", next="name a file that does not exist")
    if not destination.parent.is_dir():
        raise Misuse(
            f"{destination.parent} is no folder", next="make it first, or name a file in another folder"
        )


async def back_up(url: str, destination: Path) -> BackupReport:
    """Copy a store, whatever version made it, to a new file while it is in use.

    Raises: `Misuse` when there is no store, or this kind is copied by other means.
    """
    from flowfabric import backends
    from flowfabric.backends.urls import POSTGRES, kind_of

    check_destination(destination)
    await target.require_store(url, may_be_older=True)
    program = postgres_program("pg_dump") if kind_of(url) == POSTGRES else ""
    return await backends.back_up(url, destination, program=program, progress=show_progress("copied"))


def postgres_program(name: str) -> str:
    """Return the path of one of Postgres's programs. Raises: `Misuse` when it is not installed."""
    from flowfabric.provision.postgres import MAKER, find_binaries

    found = shutil.which(name)
    with suppress(Misuse):  # the PATH may have links to only some programs of a server, if there is one
        found = found or shutil.which(name, path=str((find_binaries() / MAKER).resolve().parent))
    if found is None:
        raise Misuse(
            f"there is no {name} on this machine", next="install the package postgresql-client of your system"
        )
    return found


def show_progress(verb: str) -> Callable[[int, int], None] | None:
    """Show progress on one line of a terminal; nothing elsewhere."""
    if not sys.stderr.isatty():
        return None

    def show(done: int, total: int) -> None:
        end = "\n" if done >= total else ""
        print(f"\r{verb} {done} of {total}", end=end, file=sys.stderr, flush=True)

    return show
