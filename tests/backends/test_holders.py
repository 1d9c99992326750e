"""Processes that keep a store from being upgraded are named."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flowfabric.backends import holders

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")

HOLDS = "import sys; file = open(sys.argv[1]); print(flush=True); sys.stdin.read()"


@pytest.fixture
def other(tmp_path: Path) -> Iterator[tuple[Path, int]]:
    """A file that another process has open, and its id."""
    file = tmp_path / "work.db"
    file.touch()
    words = [sys.executable, "-c", HOLDS, file, "--token", "s3cret"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield file, process.pid


def test_an_open_file_names_its_process(other: tuple[Path, int]) -> None:
    """Another process is named by its number and command, without options; this one is left out."""
    file, pid = other
    with file.open():
        (found,) = holders.with_file(file)
    assert f"process {pid} (python" in found and "s3cret" not in found


@pytest.mark.parametrize(
    ("host", "form"), [("127.0.0.1", "{}"), ("127.0.0.1", "::ffff:{}"), ("::1", "{}"), ("::1", "[{}]")]
)
def test_a_connection_names_only_its_own_process(host: str, form: str) -> None:
    """Its port may also be in use towards another server, and on another host."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        server = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip("needs IPv6")
    with server, socket.create_connection(server.getsockname()[:2]) as line:
        port, server_port = line.getsockname()[1], server.getsockname()[1]
        address = f"{form.format(host)}:{port}"
        others = [(address, 1), (f"192.0.2.1:{port}", server_port), ("an unknown address", server_port)]
        here, *elsewhere = holders.describe_peers([(address, server_port), *others])
    assert here.startswith(f"{address}: process {os.getpid()} (") and here.count(": process") == 1
    assert elsewhere == [each for each, _ in others]
