"""Processes that keep a store from being upgraded are named."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flowfabric.backends import holders

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")

HOLDS = """
import socket, sys
file = open(sys.argv[1])
line = socket.create_connection(("127.0.0.1", int(sys.argv[2])))
print(line.getsockname()[1], flush=True)
sys.stdin.read()
"""


@pytest.fixture
def other(tmp_path: Path) -> Iterator[tuple[Path, str, int]]:
    """A file and an address that another process has open, and its id."""
    file = tmp_path / "work.db"
    file.touch()
    with socket.create_server(("127.0.0.1", 0)) as server:
        words = [sys.executable, "-c", HOLDS, file, str(server.getsockname()[1]), "--token", "s3cret"]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            port = process.stdout.readline().strip()
            yield file, f"127.0.0.1:{port}", process.pid


def test_who_has_a_file_open(other: tuple[Path, str, int]) -> None:
    """Another process is named by its number and command, without options; this one is left out."""
    file, _, pid = other
    with file.open():
        (found,) = holders.with_file(file)
    assert f"process {pid} (python" in found and "s3cret" not in found


def test_who_is_connected(other: tuple[Path, str, int]) -> None:
    """A connection of this machine leads to its process; one from elsewhere keeps its address."""
    _, address, pid = other
    here, elsewhere = holders.describe_peers([address, "192.0.2.1:1"])
    assert here.startswith(f"{address}: process {pid} (python")
    assert elsewhere == "192.0.2.1:1"
