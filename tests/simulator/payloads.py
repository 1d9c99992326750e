"""Encrypted and large values: a file of keys, and a place beside the store that may be away."""

from __future__ import annotations

import base64
import functools
import os
from collections.abc import AsyncIterable, AsyncIterator
from typing import Any

from flowfabric.contract.errors import Unavailable
from flowfabric.payloads import files, keys, settings, stores  # noqa: F401 -- faults are planted in imported modules
from tests.simulator.loop import EPOCH_S, PROCESS, now, pause

LATENCY_S = 0.002


class _SecretOfProcess(str):
    """Proofs of files hold only in the process that has made them, and in its children."""

    def encode(self, *_: Any) -> bytes:
        return str(PROCESS.get()).partition("/")[0].encode()


class Payloads:
    """The `Storage` and the keys of all processes. Each process has a codec of its own."""

    def __init__(self, setup: dict[str, Any]) -> None:
        self.is_away = False
        self.missing_for = ""
        """The beginning of the names of processes that miss files."""
        self._files: dict[str, tuple[bytes, float]] = {}
        self._keys = ""
        self.add_key()
        files._secret = _SecretOfProcess()
        keys.stamp_of = lambda _: self._keys
        keys.read_secret_file = lambda *_: self._keys
        settings._storage = lambda _: self
        codec_of = functools.cache(lambda _, *names, make=settings._codec.__wrapped__: make(*names))
        settings._codec = lambda *names: codec_of(str(PROCESS.get()).partition("/")[0], *names)
        if setup.get("encrypted"):
            os.environ |= {settings.KEYS: "keys", settings.READABLE: "tenant"}
        if "large_from" in setup:
            os.environ |= {settings.PLACE: "place", settings.FROM: str(setup["large_from"])}

    def add_key(self) -> None:
        """Put a new key first."""
        number = self._keys.count("\n")
        self._keys = f"key{number} {base64.b64encode(bytes([number]) * 32).decode()}\n{self._keys}"

    async def _reach(self) -> None:
        await pause(LATENCY_S)
        if self.is_away:
            raise Unavailable("the place of large payloads is away")

    async def write(self, path: str, pieces: AsyncIterable[bytes | memoryview], size: int) -> None:
        data = b"".join([each async for each in pieces])
        await self._reach()
        self._files[path] = data, EPOCH_S + now()

    async def read(self, path: str) -> AsyncIterator[bytes]:
        await self._reach()
        if path not in self._files or self._is_hidden(path):
            raise FileNotFoundError(path)
        yield self._files[path][0]

    def _is_hidden(self, path: str) -> bool:
        """Whether this process does not find a file. It finds the first one of each run, so that tasks begin."""
        if not (self.missing_for and str(PROCESS.get()).startswith(self.missing_for)):
            return False
        return path != next(each for each in self._files if each.startswith(path.partition("/")[0]))

    async def folders(self) -> AsyncIterator[str]:
        for folder in sorted({path.partition("/")[0] for path in self._files}):
            yield folder

    async def files(self, folder: str) -> dict[str, float]:
        return {
            path.partition("/")[2]: at
            for path, (_, at) in self._files.items()
            if path.startswith(f"{folder}/")
        }

    async def remove(self, path: str) -> None:
        self._files = {
            each: kept for each, kept in self._files.items() if not f"{each}/".startswith(f"{path}/")
        }
