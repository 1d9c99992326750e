"""The form that a codec gives payloads in a store: JSON objects with the member `$flowfabric`, an `Envelope`.

To servers and stores they are JSON like any other. docs/integrations/any-language.md describes them for programs that
do without this package. A path is the names and numbers that lead to a value, as in a JSON pointer.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec import UNSET, Raw, UnsetType

from flowfabric.contract.errors import Corrupt
from flowfabric.contract.ids import ExecutionId
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload

NAME: Final = "$flowfabric"
_QUOTED: Final = b'"$flowfabric"'
UNREAD: Final = "application/vnd.flowfabric.unread+json"
"""The media type of values that are kept outside of the store and have not been read: programs never see it."""
_OBJECT: Final = msgspec.json.Decoder(dict[str, Raw])
_LIST: Final = msgspec.json.Decoder(list[Raw])

Path = tuple[str, ...]


class Reference(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Where a value is that is kept outside of the store."""

    run: ExecutionId
    """The run that it belongs to, and is removed with."""
    digest: str
    """SHA-256 of the value, in hexadecimal."""
    bytes: int
    type: str = JSON_CONTENT_TYPE
    name: str = ""
    """Its name in the run's folder, where that is not the digest."""
    key: str = ""
    """The name of the key that it is encrypted with."""
    is_file: bool = False
    """Tasks get it as a `File`."""


class Envelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The member `$flowfabric` of an encoded payload. If the value is an object, its members are beside it."""

    sealed: str = ""
    """The whole value, encrypted; the members beside it are copies for servers."""
    value: Raw | UnsetType = UNSET
    """The value, if it is no object or has a member `$flowfabric` of its own."""
    large: dict[str, Reference] = {}
    """Parts that are kept outside of the store, by JSON pointers to their places, where null is meanwhile."""
    into: tuple[str, ...] = ()
    """JSON pointers to where servers put results of other runs."""


_ENVELOPE: Final = msgspec.json.Decoder(Envelope)


def read_envelope(payload: Payload) -> tuple[Envelope, dict[str, Raw]] | None:
    """Return the envelope of a payload and the members beside it; None when it has none.

    Raises: `Corrupt` for one that this version does not know.
    """
    if (
        payload.content_type != JSON_CONTENT_TYPE
        or _QUOTED not in payload.data
        or not is_object(payload.data)
    ):
        return None
    members = _OBJECT.decode(payload.data)
    found = members.pop(NAME, None)
    if found is None:
        return None
    try:
        return _ENVELOPE.decode(found), members
    except msgspec.ValidationError as error:
        raise Corrupt(
            f"a value was written in a way that this version does not know ({error}): use the one that wrote it"
        ) from error


def write_envelope(envelope: Envelope, members: Mapping[str, bytes | Raw]) -> Payload:
    """Return a payload with this envelope and these members beside it."""
    return Payload(join({NAME: msgspec.json.encode(envelope), **members}))


def is_object(data: bytes) -> bool:
    """Whether JSON is an object."""
    return data.lstrip()[:1] == b"{"


def members_of(data: bytes) -> dict[str, Raw]:
    """Return the members of a JSON object, without decoding them."""
    return _OBJECT.decode(data)


def join(members: Mapping[str, bytes | Raw]) -> bytes:
    """Return a JSON object of members that are JSON already."""
    parts: list[bytes | Raw] = []
    for name, value in members.items():
        parts += (b"," if parts else b"{", msgspec.json.encode(name), b":", value)
    return b"".join((*parts, b"}")) if parts else b"{}"


def as_json(payload: Payload) -> bytes:
    """Return a payload as a part of JSON: bytes as base64, as servers do when they put results together."""
    if payload.content_type == JSON_CONTENT_TYPE:
        return payload.data
    return b'"%s"' % base64.b64encode(payload.data)


# Paths ----------------------------------------------------------------------------------------------------------------


def path_of(pointer: str) -> Path:
    """Return the path of a JSON pointer."""
    return tuple(part.replace("~1", "/").replace("~0", "~") for part in pointer.split("/")[1:])


def pointer_of(path: Path) -> str:
    """Return the JSON pointer of a path."""
    return "".join("/" + part.replace("~", "~0").replace("/", "~1") for part in path)


def find(data: bytes, name: str) -> Iterator[tuple[Path, bytes]]:
    """Yield the outermost objects that have a member of this name, and where they are."""
    if b'"%s"' % name.encode() not in data:
        return
    parts: Iterable[tuple[str, Raw]] = ()
    if is_object(data):
        members = _OBJECT.decode(data)
        if name in members:
            yield (), data
            return
        parts = members.items()
    elif data.lstrip()[:1] == b"[":
        parts = ((str(number), value) for number, value in enumerate(_LIST.decode(data)))
    for part, value in parts:
        for path, found in find(bytes(value), name):
            yield (part, *path), found


def value_at(data: bytes, path: Path) -> bytes | None:
    """Return the value at a path; None when there is none."""
    for part in path:
        if is_object(data):
            found = _OBJECT.decode(data).get(part)
        elif data.lstrip()[:1] == b"[" and part.isdecimal():
            found = dict(enumerate(_LIST.decode(data))).get(int(part))
        else:
            found = None
        if found is None:
            return None
        data = bytes(found)
    return data


def put(data: bytes, values: Mapping[Path, bytes]) -> bytes:
    """Return JSON with other values at these paths. The rest stays as it is, to the letter."""
    if not values:
        return data
    if () in values:
        return values[()]
    deeper: dict[str, dict[Path, bytes]] = {}
    for path, new in values.items():
        deeper.setdefault(path[0], {})[path[1:]] = new

    def inside(part: str, value: bytes | Raw) -> bytes | Raw:
        return put(bytes(value), deeper[part]) if part in deeper else value

    if data.lstrip()[:1] == b"[":
        return b"[%s]" % b",".join(
            [bytes(inside(str(number), value)) for number, value in enumerate(_LIST.decode(data))]
        )
    members: dict[str, bytes | Raw] = dict(_OBJECT.decode(data)) if is_object(data) else {}
    for path in values:
        members.setdefault(path[0], b"null")
    return join({part: inside(part, value) for part, value in members.items()})


def skeleton(data: bytes, paths: Iterable[Path]) -> bytes:
    """Return JSON with nothing but these paths, and null at their ends."""
    deeper = [path for path in paths if path]
    if not deeper or data.lstrip()[:1] not in (b"{", b"["):
        return b"null"

    def inside(part: str, value: bytes | Raw) -> bytes:
        return skeleton(bytes(value), [path[1:] for path in deeper if path[0] == part])

    if is_object(data):
        members = _OBJECT.decode(data)
        return join({path[0]: inside(path[0], members.get(path[0], b"null")) for path in deeper})
    return b"[%s]" % b",".join(inside(str(number), value) for number, value in enumerate(_LIST.decode(data)))
