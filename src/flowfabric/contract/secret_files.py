"""Secrets in files, as orchestrators mount them: read whenever they are needed, so that a new one counts at once."""

from __future__ import annotations

import stat
from pathlib import Path
from typing import Final

from flowfabric.contract.encoding import as_utf8
from flowfabric.contract.errors import Misuse

BYTES_MAX: Final = 65_536


def misuse(where: str, what: str, next_step: str | None = None) -> Misuse:
    """Return the refusal of a setting, with what to do next if there is something better than to correct it."""
    details = {"setting": where} if next_step is None else {"setting": where, "next": next_step}
    return Misuse(f"{where} {what}", **details)


def read_secret_file(where: str, path: Path, bytes_max: int = BYTES_MAX) -> str:
    """Return what a file holds that only its owner and group can read. `where` names what gave the path.

    Raises: `Misuse`.
    """
    try:
        mode = path.stat().st_mode
        if not stat.S_ISREG(mode):
            raise misuse(where, f"is no regular file: {path}")
        if mode & stat.S_IRWXO:
            raise misuse(
                where, f"names a file that everybody on this machine may open: {path}", f"chmod 600 {path}"
            )
        with path.open("rb") as file:
            data = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or "it is no path"
        raise misuse(where, f"cannot be read: {path}: {why}") from error
    if len(data) > bytes_max:
        raise misuse(where, f"names a file larger than {bytes_max} bytes: {path}")
    try:
        return as_utf8(data).decode()
    except UnicodeDecodeError as error:
        raise misuse(where, f"names a file that is no text in UTF-8 or UTF-16: {path}") from error


def read_secret(where: str, path: Path) -> str:
    """Return the secret in the one line of a file.

    Raises: `Misuse`.
    """
    secret = read_secret_file(where, path).rstrip("\r\n")
    if not secret or "\n" in secret:
        raise misuse(where, f"must name a file with one line, the secret: {path}")
    return secret


def anchor(path: str) -> str:
    """Return the path of a file that is read again later: a task may change the working directory. Empty stays so."""
    return path and str(Path(path).absolute())


def stamp_of(path: Path) -> tuple[int, ...] | None:
    """Return what changes with a file, or with its permissions; None when there is none."""
    try:
        found = path.stat()
    except (OSError, ValueError):
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
