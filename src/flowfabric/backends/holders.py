"""Naming the processes of this machine that have a file or a connection open, for whoever has to stop them.

Linux tells in /proc, of other users' processes only to root. No option of a command line may be shown,
because it may hold a secret.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

_PROCESSES: Final = Path("/proc")
_SOCKETS: Final = ("net/tcp", "net/tcp6")
_WORDS_SHOWN: Final = 4


def with_file(path: Path) -> list[str]:
    """Name the other processes that have a file open."""
    return [name for pid, name in _with_open({str(path.resolve())}) if pid != os.getpid()]


def describe_peers(addresses: Iterable[str]) -> list[str]:
    """Return where connections come from, `host:port`, with the process beside it when that runs here."""
    return [
        ": ".join([address, *(name for _, name in _with_open(_sockets_from(address)))])
        for address in addresses
    ]


def _with_open(links: Collection[str]) -> Iterator[tuple[int, str]]:
    """Yield the processes that have one of these open, as their file descriptors' links say."""
    if not links or not _PROCESSES.is_dir():
        return
    for process in _PROCESSES.iterdir():
        if not process.name.isdecimal():
            continue
        try:
            if any(_link(each) in links for each in (process / "fd").iterdir()):
                yield int(process.name), f"process {process.name} ({_name_of(process)})"
        except OSError:  # it has ended, or is somebody else's
            continue


def _link(descriptor: Path) -> str:
    try:
        return str(descriptor.readlink())
    except OSError:
        return ""


def _name_of(process: Path) -> str:
    """Return how a process was started, up to its first option."""
    words = (process / "cmdline").read_bytes().decode("utf-8", "replace").split("\0")
    shown: list[str] = []
    for word in words[:_WORDS_SHOWN]:
        if not word or (word.startswith("-") and word != "-m"):
            break
        shown.append(word.rpartition("/")[2])
    return " ".join(shown)


def _sockets_from(address: str) -> set[str]:
    """Return the links of sockets of this machine whose own end has the port of an address."""
    port = address.rpartition(":")[2]
    found: set[str] = set()
    for name in _SOCKETS:
        try:
            lines = (_PROCESSES / name).read_text().splitlines()[1:]
        except OSError:
            continue
        for fields in map(str.split, lines):
            if port.isdecimal() and int(fields[1].rpartition(":")[2], 16) == int(port):
                found.add(f"socket:[{fields[9]}]")
    return found
