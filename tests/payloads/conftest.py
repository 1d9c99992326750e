"""Every store, and every kind of place for large payloads: a folder, and a bucket of a server that speaks S3."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final
from uuid import uuid4

import pytest

import flowfabric
from flowfabric import App, Client
from flowfabric.client.http import HttpStores
from flowfabric.contract.backend import Stores
from flowfabric.engine.supervisor import Engine
from flowfabric.payloads.keys import new_key
from flowfabric.payloads.settings import with_codec
from flowfabric.server.run import running
from flowfabric.worker import Worker
from tests.postgres import session as postgres
from tests.valkey import session as valkey

STORES: Final[dict[str, Callable[[Path], str]]] = {
    "sqlite": lambda folder: f"sqlite:///{folder / 'store.db'}",
    "valkey": lambda folder: valkey.empty_node().url,
    "postgres": lambda folder: postgres.empty_store(),
}
KEYS: Final = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1"}


class S3:
    """A server that speaks S3, on a port of its own, which can be away for a while."""

    def __init__(self) -> None:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port: int = free.getsockname()[1]
        self.url: str = f"http://127.0.0.1:{self.port}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, with a bucket `payloads`."""
        self._process = subprocess.Popen(
            [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self.port)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        from urllib.request import Request, urlopen

        for _ in range(300):
            try:
                with urlopen(Request(f"{self.url}/payloads", method="PUT"), timeout=5):
                    return
            except OSError:
                time.sleep(0.1)  # sleeps: another process starts
        raise AssertionError("the S3 server does not answer")

    def stop(self) -> None:
        """End it; what it had is gone."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


@pytest.fixture(scope="session")
def s3() -> Iterator[S3]:
    """The session's S3 server."""
    server = S3()
    server.start()
    yield server
    server.stop()


def at_s3(server: S3, monkeypatch: pytest.MonkeyPatch) -> str:
    """Have every program of a test reach a server that speaks S3, and keep large values in a part of its bucket."""
    for name, value in {**KEYS, "AWS_ENDPOINT_URL": server.url}.items():
        monkeypatch.setenv(name, value)
    url = f"s3://payloads/{uuid4()}"
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", url)
    return url


@pytest.fixture(params=["sqlite-folder", "valkey-folder", "postgres-bucket", "server-bucket"])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of an empty store, or `server` for one behind a server, and a place for large values beside it."""
    name, _, place = request.param.partition("-")
    if place == "bucket":
        at_s3(request.getfixturevalue("s3"), monkeypatch)
    else:
        request.getfixturevalue("folder")
    return name if name == "server" else STORES[name](tmp_path)


@asynccontextmanager
async def working(store: str, app: App, folder: Path) -> AsyncIterator[Client]:
    """Run an app's worker on a store, and a client."""
    if store != "server":
        async with flowfabric.connect(store, engine=Engine) as ff, _worker(ff.stores, app):
            yield ff
        return
    async with running(f"sqlite:///{folder / 'store.db'}") as url, flowfabric.connect(url) as ff:
        stores = HttpStores(url)
        async with _worker(with_codec(stores), app):
            yield ff
        await stores.close()


@asynccontextmanager
async def _worker(stores: Stores, app: App) -> AsyncIterator[None]:
    worker = Worker(stores, app)
    await worker.start()
    try:
        yield
    finally:
        await worker.stop()


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file with one key, which every program of a test has."""
    return write_keys(tmp_path / "keys", new_key("one"), monkeypatch)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder for large payloads."""
    found = tmp_path / "payloads"
    found.mkdir()
    monkeypatch.setenv("FLOWFABRIC_PAYLOADS", str(found))
    return found


def write_keys(path: Path, lines: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Have every program use the keys in these lines."""
    path.write_text(lines + "\n")
    path.chmod(0o600)
    monkeypatch.setenv("FLOWFABRIC_PAYLOAD_KEYS", str(path))
    return path
