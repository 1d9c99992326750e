"""The `flowfabric dev` that runs here, and the address to use when none is given.

A `dev` describes itself in a file beside its store, and notes its project's folder under its port in the folder for
temporary files. It holds a lock on both while it runs, so that what a dead process left behind counts for nothing.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from flowfabric.client import endpoint
from flowfabric.contract.errors import Misuse

URL_VARIABLE: Final = "FLOWFABRIC_URL"
FOLDER: Final = ".flowfabric"
DEV_FILE: Final = "dev.json"
DEV_LOCK: Final = "dev.lock"
LOCK_PAUSES_S: Final = (0.01, 0.05, 0)
"""A test for a lock holds that lock for an instant."""


@dataclass(frozen=True, kw_only=True)
class RunningDev:
    """The description that a running `dev` wrote."""

    pid: int
    url: str
    store: str
    """Its URL; may hold a password."""
    app: str


def choose_url() -> str:
    """Return the URL to use when none is named: FLOWFABRIC_URL, the `dev` that runs here, or the default.

    Raises: `Misuse` when the default is the `dev` of another project.
    """
    if url := os.environ.get(URL_VARIABLE):
        return url
    default = endpoint.DEFAULT_URL
    try:
        here = Path.cwd()
    except FileNotFoundError:  # the working directory was removed
        return default
    dev = find_running_dev(here)
    if dev is not None:
        return dev.url
    other = project_at(default)
    if other is None or here.is_relative_to(other) or other.is_relative_to(here):
        return default
    raise Misuse(
        f"no server is named and no `flowfabric dev` runs in {here}; the default, {default}, is the one of {other}: "
        f"start one here, or name the server that you mean, such as {default}",
        next=f"start `flowfabric dev` here, or add --server {default} if you mean that one",
    )


def find_running_dev(start: Path) -> RunningDev | None:
    """Find the `dev` that runs in this folder or the nearest one above."""
    for folder in (start, *start.parents):
        found = read_running_dev(folder / FOLDER)
        if found is not None:
            return found
    return None


def read_running_dev(folder: Path) -> RunningDev | None:
    """Read what a `dev` wrote into the folder of its store; None when none runs there."""
    try:
        if not is_locked(folder / DEV_LOCK):
            return None
        document: Any = json.loads((folder / DEV_FILE).read_text(encoding="utf-8"))
        return RunningDev(
            pid=int(document["pid"]),
            url=str(document["url"]),
            store=str(document["store"]),
            app=str(document["app"]),
        )
    except (OSError, ValueError, KeyError, TypeError):
        return None


def write_running_dev(folder: Path, dev: RunningDev) -> None:
    """Write the description by which other programs find a `dev`; the caller holds the folder's lock."""
    partial = folder / f"{DEV_FILE}.{dev.pid}"
    # The store's URL may hold a password.
    partial.touch(mode=0o600)
    partial.write_text(json.dumps(asdict(dev)), encoding="utf-8")
    partial.replace(folder / DEV_FILE)


def project_at(url: str) -> Path | None:
    """Return the folder of the project whose `dev` listens at this address of the machine, if one does."""
    note = _note_of(url)
    try:
        project = os.fsdecode(note.read_bytes())
        return Path(project) if project and is_locked(note) else None
    except OSError:
        return None


@contextmanager
def noting_project(url: str, project: Path) -> Generator[None]:
    """Let programs of other projects know whose `dev` listens at an address, until the block ends."""
    note = _note_of(url)
    with ExitStack() as stack:
        with suppress(OSError):  # it only helps others, and others may write to the same folder
            descriptor = os.open(note, os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0), 0o644)
            file = stack.enter_context(os.fdopen(descriptor, "r+b", buffering=0))
            if try_lock(descriptor):
                stack.callback(note.unlink, missing_ok=True)
                file.truncate()
                file.write(os.fsencode(project))
        yield


def _note_of(url: str) -> Path:
    return Path(tempfile.gettempdir()) / f"flowfabric-dev-{urlsplit(url).port}"


def try_lock(descriptor: int) -> bool:
    """Lock a file for as long as this process lives; return whether it was free."""
    for pause_s in LOCK_PAUSES_S:
        with suppress(OSError):
            if _lock(descriptor, shared=False):
                return True
        time.sleep(pause_s)
    return False


def is_locked(path: Path) -> bool:
    """Say whether a living process holds the lock on a file."""
    try:
        with path.open("rb") as file:
            return not _lock(file.fileno(), shared=True) or sys.platform == "win32"
    except OSError:
        return False


def _lock(descriptor: int, *, shared: bool) -> bool:
    """Lock a file if that is possible at once. Where there are no such locks, every file is free."""
    if sys.platform == "win32":
        return True
    import fcntl  # noqa: PLC0415 -- Windows has none

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
