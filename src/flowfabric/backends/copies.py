"""Files that copies of stores are written to: under another name until they are whole, and in the place of no other."""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path
from typing import Final

from flowfabric.contract.errors import Misuse

SUFFIXES: Final = ("", "-journal", "-wal", "-shm")
"""Of a file and the ones that SQLite keeps beside it."""


def partial_name(destination: Path) -> Path:
    """Return the name of the copy while it is being made."""
    if destination.exists():
        raise Misuse(f"{destination} exists already: name a new file")
    return destination.absolute().with_name(f"{destination.name}.{secrets.token_hex(4)}.part")


def remove(partial: Path) -> None:
    """Remove what is left of a copy, with what SQLite keeps beside it."""
    for suffix in SUFFIXES:
        with contextlib.suppress(OSError):
            partial.with_name(partial.name + suffix).unlink(missing_ok=True)


def publish(partial: Path, destination: Path) -> int:
    """Give the finished copy its name, durably, without replacing anything; return its size."""
    size = partial.stat().st_size
    sync_path(partial)
    try:
        os.link(partial, destination)
    except FileExistsError as error:
        raise Misuse(f"{destination} exists already: name a new file") from error
    except OSError:
        # No hard links here.
        partial.rename(destination)
    with contextlib.suppress(OSError):  # not every file system syncs folders
        sync_path(partial.parent)
    return size


def sync_path(path: Path) -> None:
    """Write a file, or the names in a folder, through to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
