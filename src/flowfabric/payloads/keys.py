"""The keys that encrypt payloads: a file with a name and a secret in each line, which no server has.

The first key encrypts new values, all of them decrypt, and a changed file counts at once.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections import deque
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from secrets import token_bytes
from typing import Any, Final
from weakref import WeakValueDictionary

from flowfabric.contract.errors import Misuse
from flowfabric.contract.secret_files import misuse, read_secret_file, stamp_of
from flowfabric.payloads.reading import KeyMissing
from flowfabric.payloads.settings import KEYS
from flowfabric.telemetry import log

_LOG: Final = log.get_logger("flowfabric.payloads")

SECRET_BYTES: Final = 32
RUNS_KNOWN_MAX: Final = 10_000
MAKE_ONE: Final = "make one with: flowfabric admin payload-key NAME"
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,32}")


class Key:
    """One key. Each use derives a secret of its own from it."""

    def __init__(self, name: str, secret: bytes) -> None:
        self.name: Final = name
        self._secret: Final = secret

    def derive(self, use: str, length: int, salt: bytes | None = None) -> bytes:
        """Return the secret for one use, by HKDF with SHA-256."""
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415 -- an extra
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        return HKDF(SHA256(), length, salt, f"flowfabric {use}".encode()).derive(self._secret)

    @cached_property
    def siv(self) -> Any:
        """The cipher of values in a store: AES-SIV, RFC 5297."""
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 -- an extra

        return AESSIV(self.derive("value", 64))

    @cached_property
    def naming(self) -> bytes:
        """The secret that makes names of large values."""
        return self.derive("name", 32)


class KeyOfRun:
    """The name of a run's key. It is remembered for the latest runs, and for as long as an attempt holds this."""

    name: str = ""


class Keys:
    """The keys of a file. No message quotes one."""

    def __init__(self, path: Path) -> None:
        """Raises: `Misuse` when the library is missing, or the file has no keys."""
        if find_spec("cryptography") is None:
            raise Misuse("encrypted payloads need a library: pip install 'flowfabric[encryption]'")
        self._path: Path = path.absolute()
        self._stamp: object = None
        self._keys: dict[str, Key] = {}
        self._of_runs: WeakValueDictionary[str, KeyOfRun] = WeakValueDictionary()
        self._latest: deque[KeyOfRun] = deque(maxlen=RUNS_KNOWN_MAX)
        self._read()

    def _read(self) -> dict[str, Key]:
        stamp = stamp_of(self._path)
        if stamp == self._stamp and self._keys:
            return self._keys
        try:
            found = read_keys(self._path)
        except Misuse as error:
            if not self._keys:
                raise
            if stamp is not None:  # else it is being replaced
                _LOG.warning("payload_keys_not_read", error=error.message, next="the former keys stay in use")
                self._stamp = stamp
            return self._keys
        self._keys, self._stamp = found, stamp
        return found

    def of(self, run: str | None) -> Key:
        """Return the key for new values: the first one, but a run under way keeps its own.

        Stores compare repeated commands with the first one, and would take another key for another value.
        """
        known, own = self._read(), self._of_runs.get(run or "")
        return known.get(own.name if own is not None else "") or next(iter(known.values()))

    def note(self, run: str, name: str) -> None:
        """Remember which key a run began with."""
        own = self.hold(run)
        own.name = name
        self._latest.append(own)

    def hold(self, run: str) -> KeyOfRun:
        """Return the entry of a run, which stays while the caller keeps it."""
        return self._of_runs.setdefault(run, KeyOfRun())

    def find(self, name: str) -> Key:
        """Return a key by its name. Raises: `KeyMissing`."""
        found = self._read().get(name)
        if found is None:
            raise KeyMissing(
                f"a value was encrypted with the key {name[:32]!r}, which this program does not have: add it to the "
                f"file that {KEYS} names"
            )
        return found


def new_key(name: str) -> str:
    """Return the line of a new key. Raises: `Misuse` for a name that cannot be one."""
    if _NAME.fullmatch(name) is None:
        raise Misuse("the name of a key has up to 32 letters, digits, dots, hyphens and underscores")
    return f"{name} {base64.b64encode(token_bytes(SECRET_BYTES)).decode()}"


def read_keys(path: Path) -> dict[str, Key]:
    """Return the keys of a file by their names, in its order. Raises: `Misuse`."""
    found: dict[str, Key] = {}
    for number, line in enumerate(read_secret_file(KEYS, path).splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        if len(words) != 2 or _NAME.fullmatch(words[0]) is None:
            raise _wrong(number, "is no name and key, with a space between them")
        name, text = words
        try:
            secret = binascii.a2b_base64(text, strict_mode=True)
        except (binascii.Error, ValueError):
            raise _wrong(number, "has a key that is not base64: it may have been cut off") from None
        if len(secret) != SECRET_BYTES:
            raise _wrong(number, f"has a key of {len(secret)} bytes instead of {SECRET_BYTES}")
        if name in found:
            raise _wrong(number, f"has the name {name!r} again: each key needs its own")
        found[name] = Key(name, secret)
    if not found:
        raise misuse(KEYS, f"names a file without any key: {path}", MAKE_ONE)
    return found


def _wrong(number: int, what: str) -> Misuse:
    return misuse(KEYS, f"names a file whose line {number} {what}", MAKE_ONE)
