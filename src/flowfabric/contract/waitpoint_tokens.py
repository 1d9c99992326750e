"""Tokens of waitpoints: whoever has one may signal, and nothing else.

A token says by itself which execution and waitpoint it opens, and is bound to namespace, key, creation time and what is
being approved. The code of an approval link is the same for one person; no token can be made of it. Both are checked
without reading anything: only a right signature leads to a store.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import os
import re
import struct
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from secrets import token_urlsafe
from typing import Final

import msgspec

from flowfabric.contract.errors import InvalidToken, Misuse, SecretNotSet
from flowfabric.contract.ids import ExecutionId, execution_partition
from flowfabric.contract.suspension import WaitpointInfo

VARIABLE: Final = "FF_WAITPOINT_HMAC_SECRET"
URL_VARIABLE: Final = "FF_PUBLIC_URL"
SECRET_BYTES_MIN: Final = 32
SECRET_FILE: Final = "waitpoint.secret"  # noqa: S105 -- a name
_LABEL: Final = b"flowfabric waitpoint token 1"
_CODE_LABEL: Final = b"flowfabric approval link 1"
_PLACE: Final = struct.Struct(">H16s16sQ16s")
_TOKEN: Final = re.compile(r"ffw1\.([0-9a-f]{8})\.([A-Za-z0-9_-]{78})\.([A-Za-z0-9_-]{43})")
_CODE: Final = re.compile(r"link1\.([A-Za-z0-9_-]{79,270})\.([A-Za-z0-9_-]{43})\.([0-9a-f]{8})")
"""Made for links in mail: programs that look for them leave out signs at the end, and some that send mail without
encoding it have two hexadecimal digits after a `=` turned into one character."""


class Secret(msgspec.Struct, frozen=True):
    """A secret that signs tokens, or did."""

    key: bytes
    until_ms: int | None = None
    """Tokens that it signed are refused from then on."""

    @property
    def kid(self) -> str:
        """Its name in tokens."""
        return hashlib.sha256(_LABEL + self.key).hexdigest()[:8]

    def __repr__(self) -> str:
        return f"Secret({self.kid})"


Secrets = tuple[Secret, ...]
"""The first one signs; tokens of the others are still taken."""


class TokenTarget(msgspec.Struct, frozen=True):
    """The waitpoint behind a token or code with a valid signature."""

    execution_id: ExecutionId
    waitpoint_id: str
    created_at_ms: int
    binding: bytes
    person: str = ""
    """The recipient of a code."""
    link_number: int = 0
    """Which link of this person, of those that others than the run have made; 0: that of the run itself."""


def binding_of(namespace: str, key: str, digest: str) -> bytes:
    """Return what ties a token to what a waitpoint is about."""
    parts = b"".join(
        struct.pack(">I", len(part)) + part for part in map(str.encode, (namespace, key, digest))
    )
    return hashlib.sha256(parts).digest()[:16]


def sign(secrets: Secrets, execution_id: str, namespace: str, waitpoint: WaitpointInfo) -> str:
    """Return the token of a waitpoint."""
    place = _place(execution_id, namespace, waitpoint)
    return f"ffw1.{secrets[0].kid}.{_text(place)}.{_text(_mac(secrets[0], _LABEL, place))}"


def sign_code(
    secrets: Secrets,
    execution_id: str,
    namespace: str,
    waitpoint: WaitpointInfo,
    person: str,
    number: int = 0,
) -> str:
    """Return the code with which a person decides at a waitpoint."""
    whom = f"{person}\0{number}" if number else person
    place = _place(execution_id, namespace, waitpoint) + whom.encode()
    return f"link1.{_text(place)}.{_text(_mac(secrets[0], _CODE_LABEL, place))}.{secrets[0].kid}"


def open_token(secrets: Secrets, token: str, now_ms: int) -> TokenTarget:
    """Return what a token opens, or refuse it."""
    found = _TOKEN.fullmatch(token)
    if found is None:
        raise InvalidToken
    kid, place, mac = found.groups()
    return _decode_target(_verify(secrets, _LABEL, kid, place, mac, now_ms))


def open_code(secrets: Secrets, code: str, now_ms: int) -> TokenTarget:
    """Return what the code of an approval link opens, or refuse it."""
    found = _CODE.fullmatch(code)
    if found is None:
        raise InvalidToken
    place, mac, kid = found.groups()
    return _decode_target(_verify(secrets, _CODE_LABEL, kid, place, mac, now_ms))


def _place(execution_id: str, namespace: str, waitpoint: WaitpointInfo) -> bytes:
    return _PLACE.pack(
        execution_partition(execution_id),
        bytes.fromhex(execution_id[-36:].replace("-", "")),
        bytes.fromhex(waitpoint.waitpoint_id),
        waitpoint.created_at_ms,
        binding_of(namespace, waitpoint.key, waitpoint.digest),
    )


def _verify(secrets: Secrets, label: bytes, kid: str, place_text: str, mac_text: str, now_ms: int) -> bytes:
    """Return what was signed, if it was."""
    try:
        place, mac = _bytes(place_text), _bytes(mac_text)
    except binascii.Error as error:
        raise InvalidToken from error
    # The last character of a text has bits that mean nothing: no other text is the same token.
    is_canonical = (_text(place), _text(mac)) == (place_text, mac_text)
    is_signed = [
        hmac.compare_digest(_mac(secret, label, place), mac)
        for secret in secrets
        if secret.kid == kid and (secret.until_ms is None or now_ms < secret.until_ms)
    ]
    if not is_canonical or not any(is_signed):
        raise InvalidToken
    return place


def _decode_target(place: bytes) -> TokenTarget:
    partition, uuid, waitpoint_id, created_at_ms, binding = _PLACE.unpack_from(place)
    text = uuid.hex()
    name = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
    person, _, number = place[_PLACE.size :].decode().partition("\0")
    return TokenTarget(
        ExecutionId(f"{{fp:{partition}}}:{name}"),
        waitpoint_id.hex(),
        created_at_ms,
        binding,
        person,
        int(number or 0),
    )


def keep_secret(folder: Path | None) -> None:
    """Give this process, and those that it starts, a secret of its own unless it has one.

    folder: where it is kept, readable by its owner alone; without one it is good for this process.
    """
    if os.environ.get(VARIABLE):
        return
    made = token_urlsafe(SECRET_BYTES_MIN)
    if folder is not None:
        path = folder / SECRET_FILE
        if path.exists() and not path.stat().st_size:  # a full disk leaves an empty file
            path.unlink()
        with (
            suppress(FileExistsError),
            os.fdopen(
                os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="ascii"
            ) as file,
        ):
            file.write(made)
        made = path.read_text(encoding="ascii").strip()
    os.environ[VARIABLE] = made


def current_secrets() -> Secrets:
    """Return the secrets of this process, as the environment names them; the first one signs."""
    return read_secrets(os.environ.get(VARIABLE, ""))


def require_secrets() -> Secrets:
    """Return the secrets of this process, or refuse what takes one."""
    found = current_secrets()
    if not found:
        raise SecretNotSet
    return found


def public_url() -> str:
    """Return the address at which people and services reach the server, if this process knows it; else nothing."""
    return os.environ.get(URL_VARIABLE, "").rstrip("/")


@lru_cache(maxsize=8)
def read_secrets(text: str) -> Secrets:
    """Read secrets, separated by commas; `secret@2026-12-31T00:00Z` is one that is refused from then on."""
    found: list[Secret] = []
    entries = [entry.strip() for entry in text.split(",")]
    for number, entry in enumerate([entry for entry in entries if entry], start=1):
        key, _, until = entry.partition("@")
        if len(key.encode()) < SECRET_BYTES_MIN:
            raise Misuse(
                f"secret {number} of {VARIABLE} has fewer than {SECRET_BYTES_MIN} characters",
                next='make one with: python -c "import secrets; print(secrets.token_urlsafe(32))"',
            )
        try:
            until_ms = round(datetime.fromisoformat(until).timestamp() * 1_000) if until else None
        except ValueError as error:
            raise Misuse(
                f"what follows the @ of secret {number} of {VARIABLE} is no instant such as 2026-12-31T00:00Z"
            ) from error
        found.append(Secret(key.encode(), until_ms))
    return tuple(found)


def _mac(secret: Secret, label: bytes, place: bytes) -> bytes:
    return hmac.digest(secret.key, label + place, "sha256")


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _bytes(text: str) -> bytes:
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
