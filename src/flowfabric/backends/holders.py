"""Names of the processes of this machine that have a file or a connection open, so that an operator can stop them.

Linux tells in /proc, of other users' processes only to root. No option of a command line may be shown,
because it may hold a secret.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

_PROCESSES: Final = Path("/proc")
_SOCKETS: Final = ("net/tcp", "net/tcp6")
_WORDS_SHOWN: Final = 4


def with_file(path: Path) -> list[str]:
    """Name the other processes that have a file open."""
    return [name for pid, name in _with_open({str(path.resolve())}) if pid != os.getpid()]


def describe_peers(connections: Iterable[tuple[str, int]]) -> list[str]:
    """Describe connections, each as a client's `host:port` and the server's port, with their processes if local."""
    return [
        ": ".join([address, *(name for _, name in _with_open(_sockets_of(address, server_port)))])
        for address, server_port in connections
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


def _sockets_of(address: str, server_port: int) -> set[str]:
    """Return the links of a connection's sockets. A port alone names none: connections to other servers share it."""
    host, _, port = address.rpartition(":")
    try:
        own = _unmapped(ip_address(host.strip("[]"))), int(port)
    except ValueError:  # a Unix socket, or a hidden address
        return set()
    found: set[str] = set()
    for name in _SOCKETS:
        try:
            lines = (_PROCESSES / name).read_text().splitlines()[1:]
        except OSError:
            continue
        for fields in map(str.split, lines):
            if fields[2].endswith(f":{server_port:04X}") and _parse_end(fields[1]) == own:
                found.add(f"socket:[{fields[9]}]")
    return found


def _parse_end(text: str) -> tuple[IPv4Address | IPv6Address, int]:
    """Read one end of a socket in /proc. Its host consists of 32-bit words in the machine's byte order."""
    host, _, port = text.partition(":")
    words = (int(host[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(host), 8))
    return _unmapped(ip_address(b"".join(words))), int(port, 16)


def _unmapped(host: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    return (host.ipv4_mapped or host) if isinstance(host, IPv6Address) else host
