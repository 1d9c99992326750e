"""Processes that keep a store from being upgraded are named."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from flowfabric.backends import holders

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")

HOLDS = "import sys; print(flush=True); sys.stdin.read()"


@contextmanager
def held_by_another(descriptor: int) -> Iterator[int]:
    """Start a process that has a file or socket open, and yield its id."""
    words = [sys.executable, "-c", HOLDS, "--token", "s3cret"]
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[descriptor]
    ) as process:
        process.stdout.readline()
        yield process.pid


def test_an_open_file_names_its_process(tmp_path: Path) -> None:
    """Another process is named by its number and command, without options; this one is left out."""
    path = tmp_path / "work.db"
    with path.open("w") as file, held_by_another(file.fileno()) as pid:
        (found,) = holders.with_file(path)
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
        if family == socket.AF_INET:
            raise
        pytest.skip("needs IPv6")
    with server, socket.create_connection(server.getsockname()[:2]) as line:
        port, server_port = line.getsockname()[1], server.getsockname()[1]
        address = f"{form.format(host)}:{port}"
        others = [(address, 1), (f"192.0.2.1:{port}", server_port), ("an unknown address", server_port)]
        with held_by_another(line.fileno()) as pid:
            line.close()
            here, *elsewhere = holders.describe_peers([(address, server_port), *others])
    assert here.startswith(f"{address}: process {pid} (python") and here.count(": process") == 1
    assert elsewhere == [each for each, _ in others]
