"""Files as arguments and results: values that do not fit into memory go from disk to disk."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import Any, Final, cast

import msgspec

from flowfabric.contract.errors import Misuse
from flowfabric.contract.ids import mint_uuid
from flowfabric.contract.payloads import JSON_CONTENT_TYPE, Payload
from flowfabric.payloads.envelope import Path as Place, Reference, find, put
from flowfabric.payloads.storage import PIECE_BYTES

NAME: Final = "$flowfabric.file"
SECRET: Final = "FLOWFABRIC_FILES_SECRET"  # noqa: S105 -- a variable's name
"""Set for the processes in which a worker runs tasks: files go between them and it."""
_given: int = 0
"""How many files this process has had."""
_secret: Final = os.environ.pop(SECRET, "") or token_hex(16)


class Handle(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of a `File`. It never leaves this host: other programs get references."""

    path: str = ""
    """A file of this machine."""
    type: str = ""
    reference: Reference | None = None
    """One that a run was given."""
    proof: str = ""
    """Tells it from data that looks the same: otherwise any submitter could have a file read by its path."""

    def proven(self) -> Handle:
        """Return it with its proof."""
        global _given  # noqa: PLW0603 -- a count of the process
        _given += 1
        return msgspec.structs.replace(self, proof=self._digest())

    def _digest(self) -> str:
        unproven = msgspec.structs.replace(self, proof="")
        return hmac.new(_secret.encode(), msgspec.json.encode(unproven), hashlib.sha256).hexdigest()

    @property
    def is_proven(self) -> bool:
        """Whether it was made by this program."""
        return hmac.compare_digest(self.proof.encode(), self._digest().encode())


class File(msgspec.Struct, frozen=True):
    """A file that a run gets or returns, of any size, wherever its client and its workers run.

    `File.at(path)` makes one. Its receiver reads it with `save` or `read`. It needs a place that all of them reach,
    FLOWFABRIC_PAYLOADS, and is removed there with the run that it belongs to.
    """

    handle: Handle = msgspec.field(name=NAME)

    def __post_init__(self) -> None:
        if not isinstance(self.handle, Handle):  # pyright: ignore[reportUnnecessaryIsInstance] -- not all check types
            raise Misuse("File.at(path) makes a file, and File(...) does not")

    @classmethod
    def at(cls, path: str | Path, type: str = "application/octet-stream") -> File:  # noqa: A002
        """Take a file of this machine, to be an argument, a result, or a part of them. It is read when they are sent.

        Raises: `Misuse` when there is no such file, or no place for it.
        """
        from flowfabric.payloads.settings import PLACE, payload_codec  # noqa: PLC0415 -- it imports this module

        found = Path(path).absolute()
        if not found.is_file():
            raise Misuse(f"{found} is no file")
        codec = payload_codec()
        if codec is None or codec.large is None:
            raise Misuse(f"a file needs a place where others find it: set {PLACE}")
        return cls(Handle(path=str(found), type=type).proven())

    def __repr__(self) -> str:
        """Show only the content's facts: inputs of steps are compared by this, from process to process."""
        return f"File({describe_files(msgspec.json.encode(self)).decode()})"

    @property
    def _reference(self) -> Reference:
        if self.handle.reference is None:
            raise Misuse("this file has not been sent yet: only its receiver reads it like this")
        if not self.handle.is_proven:
            raise Misuse("this is no file that a run was given, but data that looks like one")
        return self.handle.reference

    @property
    def size(self) -> int:
        """Its bytes, once it was sent."""
        return self._reference.bytes

    @property
    def type(self) -> str:
        """Its media type."""
        return self._reference.type if self.handle.reference is not None else self.handle.type

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the content in pieces. Raises: `Corrupt` when it was changed or removed, `Unavailable`."""
        from flowfabric.payloads.settings import large_values  # noqa: PLC0415 -- it imports this module

        async for piece in large_values().read(self._reference):
            yield bytes(piece)

    async def save(self, path: str | Path) -> Path:
        """Write it to a file of this machine, which has it once it is complete."""
        found = Path(path)
        unfinished = found.with_name(f"{found.name}.{mint_uuid()[:8]}.part")
        try:
            with unfinished.open("wb") as file:
                async for piece in self.read():
                    await asyncio.to_thread(file.write, piece)
            return unfinished.replace(found)
        finally:
            unfinished.unlink(missing_ok=True)

    def save_sync(self, path: str | Path) -> Path:
        """Do the same in a plain function."""
        return asyncio.run(self.save(path))

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        """Let fields of pydantic models be files."""
        from pydantic_core import core_schema  # noqa: PLC0415 -- the model's author has it

        del source, handler
        return core_schema.no_info_plain_validator_function(
            lambda value: value if isinstance(value, cls) else msgspec.convert(value, cls),
            serialization=core_schema.plain_serializer_function_ser_schema(msgspec.to_builtins),
        )


def environment_of_child() -> dict[str, str]:
    """Return the environment of a process that runs tasks for this one, so that files go between them."""
    return {**os.environ, SECRET: _secret}


def handles_in(data: bytes) -> dict[Place, Handle]:
    """Return the files in JSON by their places, without data that only looks like one."""
    found: dict[Place, Handle] = {}
    for place, part in find(data, NAME):
        with suppress(msgspec.MsgspecError):
            if (handle := msgspec.json.decode(part, type=File).handle).is_proven:
                found[place] = handle
    return found


def json_of(reference: Reference) -> bytes:
    """Return a stored file as a task of this program gets it."""
    return msgspec.json.encode(File(Handle(reference=reference).proven()))


def describe_files(data: bytes) -> bytes:
    """Return JSON with a description in the place of each file. That is the same in every process and run."""

    def describe(handle: Handle) -> bytes:
        if (stored := handle.reference) is None:
            return msgspec.json.encode({"type": handle.type, "path": handle.path})
        return msgspec.json.encode({"type": stored.type, "bytes": stored.bytes, "sha256": stored.digest})

    return put(data, {place: describe(handle) for place, handle in handles_in(data).items()})


def comparable(payload: Payload) -> bytes:
    """Return a value as it is in every process. Each one signs the handles of files with its own secret."""
    is_plain = payload.content_type != JSON_CONTENT_TYPE or not has_files(payload.data)
    return payload.data if is_plain else describe_files(payload.data)


def has_files(data: bytes | msgspec.Raw) -> bool:
    """Whether there may be files in JSON. It costs nothing where none were ever given."""
    return _given > 0 and NAME.encode() in bytes(data)


def with_files(value: Any) -> Any:
    """Return plain values with each file in them as a `File`."""
    if isinstance(value, list | tuple):
        parts = cast("list[Any]", value)
        return getattr(parts, "_make", type(parts))(
            [with_files(each) for each in parts]
        )  # also a named tuple
    if not isinstance(value, dict):
        return value
    members = cast("dict[str, Any]", value)
    if members.keys() == {NAME}:
        try:
            file = msgspec.convert(members, File)
        except msgspec.ValidationError:
            return members
        return file if file.handle.is_proven else members
    return {name: with_files(each) for name, each in members.items()}


async def pieces_in(path: str) -> AsyncIterator[bytes]:
    """Yield the content of a file of this machine."""
    file = await asyncio.to_thread(open, path, "rb")
    with file:
        while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
            yield piece
