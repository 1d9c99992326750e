"""Keeping code from the outside world: no connections, programs or changes of files, as far as Python hears of them."""

from __future__ import annotations

import os
import sys
from contextvars import ContextVar, Token
from typing import Any, Final

_DOES: Final = {
    "socket.connect": "opens a connection",
    "socket.getaddrinfo": "opens a connection",
    "socket.sendto": "sends a message",
    "socket.sendmsg": "sends a message",
    "subprocess.Popen": "starts a program",
    "os.system": "starts a program",
    "os.exec": "starts a program",
    "os.posix_spawn": "starts a program",
    "os.fork": "starts a process",
    "os.remove": "removes a file",
    "os.rename": "renames a file",
    "os.mkdir": "makes a folder",
    "os.rmdir": "removes a folder",
    "os.truncate": "changes a file",
    "sqlite3.connect": "opens a database",
}
"""By Python's audit events."""
_WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_TRUNC


class Outside:
    """A block in which code that would reach outside gets a `PermissionError`."""

    _is_watched: bool = False

    def __init__(self) -> None:
        self.refused: str = ""
        """The first action that was refused."""
        self._token: Token[Outside | None] | None = None

    def __enter__(self) -> Outside:
        if not Outside._is_watched:
            Outside._is_watched = True
            sys.addaudithook(_audit)  # it stays for as long as the process
        self._token = _BLOCK.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._token is not None, "it was entered"
        _BLOCK.reset(self._token)


_BLOCK: Final[ContextVar[Outside | None]] = ContextVar("flowfabric_kept_from_outside", default=None)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not _DOES:  # the interpreter ends, and has taken it away
        return
    does = _DOES.get(event) or (
        "writes a file" if event == "open" and _opens_for_writing(arguments) else None
    )
    if does is None:
        return
    block = _BLOCK.get()
    if block is not None:
        block.refused = block.refused or does
        raise PermissionError(f"this code is only tried out, and {does}")


def _opens_for_writing(arguments: tuple[Any, ...]) -> bool:
    path, mode, flags = arguments
    if path == os.devnull or isinstance(path, int) or ".pyc." in str(path):  # Python's own
        return False
    if isinstance(mode, str):
        return bool(set(mode) & set("wax+"))
    return isinstance(flags, int) and bool(flags & _WRITES)
