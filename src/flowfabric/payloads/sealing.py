"""Encryption of payloads.

Values in a store are sealed by AES-SIV, which needs no nonce. The same value of the same field looks the same, as
stores compare repeated commands with the first one; any other looks different. Each value carries
its `Field` inside, so that it cannot be opened as another. Large values are encrypted in pieces by AES-GCM, each time
with a new secret; no piece can be changed, left out or moved.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import AsyncIterable, AsyncIterator, Container
from secrets import token_bytes
from typing import Final, Literal, cast

import msgspec

from flowfabric.contract.errors import Corrupt
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, SEALED_TEXT, Payload
from flowfabric.contract.summary import NULL_SENTINEL
from flowfabric.payloads.keys import Key, Keys
from flowfabric.payloads.storage import PIECE_BYTES, in_pieces

FieldKind = Literal["input", "result", "step", "signal", "frame", "text"]
SALT_BYTES: Final = 32
TAG_BYTES: Final = 16
BEGINS: Final = "`$flowfabric:"
"""How an encrypted text begins."""
_SEALED_IN_JSON: Final = re.compile(rb'("?)' + SEALED_TEXT.pattern.encode() + rb'("?)')
_EXCEPTION: Final = re.compile(r"\w*(?:Error|Exception|ExceptionGroup)(?:: |$)", re.ASCII)


class Field(msgspec.Struct, frozen=True, array_like=True):
    """The place of a value: its kind, name and run."""

    kind: FieldKind
    name: str = ""
    """Of an input its task, of a step or signal its name."""
    of: str = ""
    """Its run."""
    salt: str = ""
    """Any text: equal values look different where it differs."""

    def __str__(self) -> str:
        name, of = self.name and f" {self.name!r}", self.of and f" of {self.of}"
        return f"the {self.kind}{name}{of}"

    def is_meant_by(self, wanted: Field) -> bool:
        """Whether it can stand where `wanted` is expected, as far as that is known there."""
        return self.kind == wanted.kind and all(
            not expected or own in ("", expected)
            for own, expected in ((self.name, wanted.name), (self.of, wanted.of))
        )


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """The first line of what is encrypted; the value follows."""

    content_type: str
    field: Field


_HEAD: Final = msgspec.json.Decoder(_Head)


# Values in a store ----------------------------------------------------------------------------------------------------


def seal(payload: Payload, field: Field, key: Key) -> str:
    """Encrypt a payload: the name of the key, a colon, and base64."""
    head = msgspec.json.encode(_Head(payload.content_type, field))
    data: bytes = key.siv.encrypt(b"%s\n%s" % (head, payload.data), None)
    return f"{key.name}:{base64.b64encode(data).decode()}"


def unseal(sealed: str, keys: Keys, *wanted: Field, runs: Container[str] | None = None) -> Payload:
    """Decrypt a payload. Raises: `KeyMissing`; `Corrupt` when it was changed, or is none of the `wanted`.

    runs: a result or text has to be of one of these; None: of any.
    """
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415 -- an extra

    name, _, text = sealed.partition(":")
    key = keys.find(name)
    try:
        data: bytes = key.siv.decrypt(binascii.a2b_base64(text, strict_mode=True), None)
    except (InvalidTag, ValueError) as error:
        raise Corrupt(f"a value was changed since it was encrypted with the key {name!r}") from error
    line, _, value = data.partition(b"\n")
    head = _HEAD.decode(line)
    if not any(map(head.field.is_meant_by, wanted)):
        raise Corrupt(f"an encrypted value is not where it belongs: {head.field} stands for {wanted[0]}")
    is_of_a_run = head.field.kind in ("result", "text") and head.field.of
    if runs is not None and is_of_a_run and head.field.of not in runs:
        raise Corrupt(f"an encrypted value is not where it belongs: nothing here depends on {head.field.of}")
    return Payload(value, head.content_type)


def seal_text(text: str, run: ExecutionId, key: Key, bytes_max: int) -> str:
    """Encrypt a message, cut to the limit. The class of an exception at its beginning stays readable."""
    found = _EXCEPTION.match(text)
    begins = found[0] if found is not None else ""
    room = (bytes_max - len(begins) - 400) * 3 // 4
    data = text[len(begins) :].encode("utf-8", "backslashreplace")
    if not data:
        return text
    if len(data) > room:
        data = data[: room - 3].decode("utf-8", "ignore").encode() + b"..."
    return f"{begins}`$flowfabric:{seal(Payload(data, 'text/plain'), Field('text', '', run), key)}`"


def seal_patch(data: bytes, run: ExecutionId, key: Key) -> bytes:
    """Encrypt the values of a JSON merge patch one by one, so that servers can merge it."""

    def seal_one(value: object) -> object:
        if isinstance(value, dict):
            return {name: seal_one(each) for name, each in cast("dict[str, object]", value).items()}
        if value in (None, NULL_SENTINEL):  # the server acts on these
            return value
        return f"`$flowfabric:{seal(Payload(msgspec.json.encode(value)), Field('text', '', run), key)}`"

    return msgspec.json.encode(seal_one(msgspec.json.decode(data)))


def unseal_text(text: str, keys: Keys) -> str:
    """Return a text with its encrypted parts opened, as far as there are keys: it is for people."""

    def unseal_one(found: re.Match[str]) -> str:
        try:
            return unseal(found[1], keys, Field("text")).data.decode("utf-8", "replace")
        except Corrupt:
            return found[0]

    return SEALED_TEXT.sub(unseal_one, text)


def unseal_texts(data: bytes, keys: Keys, runs: Container[str] | None = None) -> bytes:
    """Return JSON with the texts and values of merge patches that are encrypted in it, of these runs or any."""

    def unseal_one(found: re.Match[bytes]) -> bytes:
        try:
            payload = unseal(found[2].decode(), keys, Field("text"), runs=runs)
        except Corrupt:
            return found[0]
        if payload.content_type == JSON_CONTENT_TYPE and found[1] and found[3]:
            return payload.data
        return found[1] + msgspec.json.encode(payload.data.decode("utf-8", "replace"))[1:-1] + found[3]

    return _SEALED_IN_JSON.sub(unseal_one, data)


# Large values ---------------------------------------------------------------------------------------------------------


def name_large(digest: str, run: ExecutionId, key: Key) -> str:
    """Return the name of a large value, which tells nothing of it: the same in one run, another in each other."""
    return hmac.new(key.naming, f"{run} {digest}".encode(), hashlib.sha256).hexdigest()


async def encrypt_large(
    pieces: AsyncIterable[bytes | memoryview], path: str, key: Key
) -> AsyncIterator[bytes]:
    """Encrypt a large value that is kept at this path."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 -- an extra

    salt = token_bytes(SALT_BYTES)
    cipher = AESGCM(key.derive(f"large {path}", 32, salt))
    yield salt
    number, ahead = 0, None
    async for piece in in_pieces(pieces):
        if ahead is not None:
            yield await asyncio.to_thread(cipher.encrypt, _nonce(number, is_last=False), ahead, None)
            number += 1
        ahead = piece
    yield cipher.encrypt(_nonce(number, is_last=True), ahead or b"", None)


async def decrypt_large(
    pieces: AsyncIterable[bytes | memoryview], path: str, key: Key
) -> AsyncIterator[bytes]:
    """Decrypt a large value. Raises: `Corrupt` when it was changed or cut off."""
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415 -- an extra
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415

    cipher: AESGCM | None = None
    size, number, waiting = PIECE_BYTES + TAG_BYTES, 0, bytearray()
    try:
        async for piece in pieces:
            waiting += piece
            if cipher is None and len(waiting) >= SALT_BYTES:
                cipher = AESGCM(key.derive(f"large {path}", 32, bytes(waiting[:SALT_BYTES])))
                del waiting[:SALT_BYTES]
            while cipher is not None and len(waiting) > size:
                sealed = bytes(waiting[:size])
                yield await asyncio.to_thread(cipher.decrypt, _nonce(number, is_last=False), sealed, None)
                del waiting[:size]
                number += 1
        if cipher is None:
            raise InvalidTag
        yield cipher.decrypt(_nonce(number, is_last=True), bytes(waiting), None)
    except InvalidTag as error:
        raise Corrupt(f"a large value was changed since it was encrypted: {path}") from error


def _nonce(number: int, *, is_last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([is_last])
