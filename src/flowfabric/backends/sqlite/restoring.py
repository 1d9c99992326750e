"""Put a backup in the place of a SQLite store that is lost."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from flowfabric.backends import copies
from flowfabric.backends.sqlite import change, faults, maintenance, opening
from flowfabric.backends.sqlite.opening import Target
from flowfabric.contract.backend import BackupReport
from flowfabric.contract.errors import Misuse, Unavailable


def copy_older(
    url: str, destination: Path, *, progress: Callable[[int, int], None] | None = None
) -> BackupReport:
    """Copy a store of an earlier version to a new file, as it is.

    Raises: as `restore`.
    """
    started, source = time.monotonic(), opening.parse_url(url).path
    assert source is not None, "a store in memory is of this version"
    _copy(source, destination.absolute(), progress, is_restored=False)
    elapsed_ms = int((time.monotonic() - started) * 1_000)
    return BackupReport(path=str(destination), bytes=destination.stat().st_size, elapsed_ms=elapsed_ms)


def restore(url: str, source: Path, *, progress: Callable[[int, int], None] | None = None) -> None:
    """Copy a backup to where a URL says the store is. The backup stays as it is; no file is replaced.

    Raises: Misuse when the source is no store or something is left of the old one, Corrupt, Unavailable.
    """
    path = opening.parse_url(url).path
    if path is None:
        raise Misuse("a store in memory cannot be restored", next="name a file: --store sqlite:///work.db")
    _copy(source, path.resolve(), progress, is_restored=True)  # a link may have outlived the store


def _copy(
    source: Path, path: Path, progress: Callable[[int, int], None] | None, *, is_restored: bool
) -> None:
    left = [name for suffix in copies.SUFFIXES if (name := path.with_name(path.name + suffix)).exists()]
    if left:
        # A log that is left from another file would be played back into the restored one.
        raise Misuse(
            f"{left[0]} exists, and nothing is replaced",
            next=f"stop every server and worker that uses the store, then move {', '.join(each.name for each in left)} "
            "to another folder, and keep it until all is well",
        )
    if not source.is_file() or not source.stat().st_size:
        raise Misuse(f"{source} is no backup: there is no such file, or it is empty")
    copied = Target(url="", path=source.absolute())
    held = opening.hold(copied)
    partial = copies.partial_name(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        connection = opening.connect(copied, read_only=True)
        try:
            maintenance.copy(connection, partial, progress)
        finally:
            connection.close()
        if is_restored:
            with closing(opening.connect(Target(url="", path=partial))) as made:
                change.begin_anew(made)
        copies.publish(partial, path)
    except sqlite3.Error as error:
        raise faults.translate(error) from error
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error
    finally:
        copies.remove(partial)
        opening.release(held)
